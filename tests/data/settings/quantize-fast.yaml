slim:
  model:
    crop: 32
    lead_in: 12
  qconfig: null
  data:
    num_sequences: 96
    seq_length: 3
    settle: 6
    batch_size: 8
    steps_per_epoch: 100
    eval_frames: 8
    val_clips: 3
  epochs: 10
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
    num_sequences: 96
    seq_length: 3
    settle: 6
    steps_per_epoch: 4
    eval_frames: 8
    val_clips: 3
    global_batch_size: 2
  epochs: one for each block
