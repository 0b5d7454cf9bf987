command: fit --config demo/gac.yaml --config published/gac.yaml
rvm_mobilenetv3:
  model:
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
  qconfig:
    bits: W4A8
    weight_grid: affine
    weight_range: safe
    depthwise_granularity: per_channel
    range_method: minmax
  data:
    num_sequences: 64
    augment: false
    batch_size: 4
    val_clips: 3
    val_frames: 8
  epochs: 55
stateless: {}
own_size: {}
