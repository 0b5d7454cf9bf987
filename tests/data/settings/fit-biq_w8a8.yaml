command: fit --config fit/biq_w8a8.yaml
rvm_mobilenetv3:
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
stateless:
  model.pooled_headroom: default
  model.center_foreground: default
  qconfig.ignored_modules: default
  data.seq_length: 1
  data.settle: 1
own_size:
  model.pooled_headroom: default
  model.center_foreground: default
  qconfig.ignored_modules: default
  data.num_sequences: 32
  data.seq_length: 1
  data.height: 512
  data.width: default
  data.enlarge: default
  data.settle: 1
  data.eval_frames: 4
