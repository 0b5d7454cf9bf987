nearest:
  model:
    scale_inputs: true
    learn_rounding: false
    learn_scales: false
    rounding: codes
  qconfig:
    weight_range: safe
    depthwise_granularity: per_channel
  data:
    num_sequences: 8
    seq_length: 2
    height: 144
    width: 256
    enlarge: 2.0
    steps_per_epoch: 1
    eval_clips: 2
    eval_frames: 4
    val_clips: 3
  epochs: one for each block
