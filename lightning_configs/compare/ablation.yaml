# The paper's ablation at W4A4: three block reconstructions, each alone, with GAC, and with GAC and OFA.
# ptq4vm quantize --config compare/ablation.yaml --data CLIPS --data.seed 0 --output runs/ablation_0
# Repeat it with other seeds. Then `ptq4vm compare runs/ablation_*` gives the differences with confidence intervals.
base: ../base.yaml
bits: [W4A4]
output: runs/ablation
export: false
qconfig:
  weight_grid: affine
rows:
  brecq: {title: BRECQ, method: brecq, options: {rounding_lr: 0.05}}  # the published rate suits 20,000 steps
  brecq_gac: {title: BRECQ + GAC, start: brecq, method: gac}
  brecq_ofa: {title: BRECQ + GAC + OFA, start: brecq, method: gac_ofa}
  qdrop: {title: QDrop, method: qdrop, options: {rounding_lr: 0.05}}
  qdrop_gac: {title: QDrop + GAC, start: qdrop, method: gac}
  qdrop_ofa: {title: QDrop + GAC + OFA, start: qdrop, method: gac_ofa}
  biq: {title: BIQ}
  biq_gac: {title: BIQ + GAC, start: biq}
  biq_ofa: {title: BIQ + GAC + OFA, start: biq, options: {flow_weight: 0.05}}
block_steps: 20
gac_epochs: 3
gac:
  flow_weight: 0.0
data:
  num_sequences: 32
  eval_frames: 6
