command: quantize --data builtin --config paper/qdrop_gac.yaml
rvm_mobilenetv3:
  bits:
  - W8A8
  - W4A8
  - W4A4
  target: null
  data:
    num_sequences: 64
    augment: false
  row qdrop:
    rounding_lr: 0.001
    scale_lr: 4.0e-05
    absolute_scales: true
    steps: 20000
    batch_size: 8
    qconfig:
      bits: W4A4
      placement: paper
      activation_grid: symmetric
      range_method: minmax
  row gac:
    truth_weight: 1.0
    teacher_weight: 0.0
    l1_weight: 0.0
    mse_weight: 1.0
    fgr_weight: 0.0
    state_weight: 0.0
    flow_weight: 0.0
    authors_code: true
    affine: per_layer
    scale_bias: true
    lr: 0.0001
    absolute_scales: true
    max_grad_norm: 0.0
    epochs: 55
    batch_size: 4
stateless: {}
own_size: {}
