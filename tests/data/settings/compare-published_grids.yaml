command: quantize --data builtin --config compare/published_grids.yaml
rvm_mobilenetv3:
  bits:
  - W4A8
  target: null
  data:
    num_sequences: 80
    seq_length: 2
    height: 96
    width: 160
    enlarge: 2.0
    eval_frames: 6
  row qdrop:
    rounding_lr: 0.05
    scale_lr: 4.0e-05
    absolute_scales: true
    steps: 100
    batch_size: 1
    qconfig:
      bits: W4A8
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
    epochs: 11
    batch_size: 1
  row ofa:
    truth_weight: 1.0
    teacher_weight: 0.0
    l1_weight: 0.0
    mse_weight: 1.0
    fgr_weight: 0.0
    state_weight: 0.0
    authors_code: true
    affine: per_layer
    scale_bias: true
    lr: 0.0001
    absolute_scales: true
    max_grad_norm: 0.0
    epochs: 11
    batch_size: 1
stateless: {}
own_size:
  data.num_sequences: 32
  data.height: 512
  data.width: default
  data.enlarge: default
  data.eval_frames: 4
