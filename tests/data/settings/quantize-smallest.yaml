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
