# the table of arXiv 2506.10840, with the published settings; for a GPU
rows:
  brecq:
    config: [fit/brecq_w4a4.yaml, published/biq.yaml]
  brecq_gac:
    config: [fit/gac_ofa_w4a4.yaml, published/gac.yaml]
    start: brecq
    options: {model.flow_weight: 0.0}
  brecq_gac_ofa:
    config: [fit/gac_ofa_w4a4.yaml, published/gac.yaml]
    start: brecq
  qdrop:
    config: [fit/qdrop_w4a4.yaml, published/biq.yaml]
  qdrop_gac:
    config: [fit/gac_ofa_w4a4.yaml, published/gac.yaml]
    start: qdrop
    options: {model.flow_weight: 0.0}
  qdrop_gac_ofa:
    config: [fit/gac_ofa_w4a4.yaml, published/gac.yaml]
    start: qdrop
