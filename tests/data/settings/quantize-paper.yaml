brecq:
  model:
    drop_prob: 0.0
    rounding_lr: 0.001
    scale_lr: 4.0e-05
    absolute_scales: true
  qconfig:
    bits: W4A4
    placement: paper
    activation_grid: symmetric
    range_method: minmax
  data:
    num_sequences: 64
    augment: false
    batch_size: 8
    steps_per_epoch: 20000
    val_clips: 3
    val_frames: 8
  epochs: one for each block
brecq_gac:
  model:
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
brecq_gac_ofa:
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
qdrop:
  model:
    rounding_lr: 0.001
    scale_lr: 4.0e-05
    absolute_scales: true
  qconfig:
    bits: W4A4
    placement: paper
    activation_grid: symmetric
    range_method: minmax
  data:
    num_sequences: 64
    augment: false
    batch_size: 8
    steps_per_epoch: 20000
    val_clips: 3
    val_frames: 8
  epochs: one for each block
qdrop_gac:
  model:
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
qdrop_gac_ofa:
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
