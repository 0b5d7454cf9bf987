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
    num_sequences: 8
    seq_length: 2
    height: 144
    width: 256
    settle: 3
    steps_per_epoch: 2
    eval_clips: 3
    eval_frames: 4
    colored_light: 0.3
    val_clips: 3
  epochs: one for each block
