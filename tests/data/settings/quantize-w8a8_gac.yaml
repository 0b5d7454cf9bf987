biq:
  model:
    scale_inputs: true
    rounding: solved
    drop_prob: 0.0
    pooled_headroom: 2.0
    center_foreground: true
  qconfig:
    weight_range: safe
    depthwise_granularity: per_channel
    ignored_modules:
    - refiner
    - backbone.features.0
    - backbone.features.1
    - backbone.features.2
    - backbone.features.3
  data:
    num_sequences: 48
    seq_length: 2
    height: 144
    width: 256
    enlarge: 2.0
    settle: 3
    steps_per_epoch: 4
    eval_frames: 8
    colored_light: 0.3
    val_clips: 3
    global_batch_size: 2
  epochs: one for each block
gac:
  model:
    truth_weight: 0.0
    teacher_weight: 1.0
    l1_weight: 0.0
    mse_weight: 0.0
    log_weight: 2.0
    feature_weight: 1.0
    flow_weight: 0.0
    flow_of: error
    scale_bias: true
    lr: 0.0002
    weight_lr: 0.008
    max_grad_norm: 0.01
    average: 0.9
    vary: 1.0
    fixed_blocks: 0.0
    scale_lr: 0.0004
    warmup_steps: 60
    zoom: 1.5
    backgrounds: 0.4
    poor_light: 0.3
    warm_states: 0.5
    large_frames: 0.25
    learn_input_scales: true
    weight_stop: 0.85
  qconfig:
    bits: W4A8
    weight_grid: affine
    weight_range: safe
    depthwise_granularity: per_channel
    range_method: minmax
  data:
    num_sequences: 144
    seq_length: 2
    height: 224
    width: 288
    enlarge: 1.8
    settle: 3
    steps_per_epoch: 100
    eval_frames: 8
    colored_light: 0.1
    val_clips: 3
    global_batch_size: 4
  epochs: 6
