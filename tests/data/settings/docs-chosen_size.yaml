command: fit --config fit/biq_w4a8.yaml --data.height 144 --data.width 256 --data.enlarge 2 --data.seq_length 2
rvm_mobilenetv3:
  model:
    scale_inputs: true
    rounding: solved
    drop_prob: 0.0
    rounding_lr: 0.015
    pooled_headroom: 2.0
    center_foreground: true
  qconfig:
    bits: W4A8
    weight_grid: affine
    weight_range: safe
    depthwise_granularity: per_channel
    ignored_modules:
    - refiner
    - backbone.features.0
    - backbone.features.1
    - backbone.features.2
    - backbone.features.3
    small_layers: 0.12
  data:
    num_sequences: 192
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
  data.settle: 1
own_size:
  model.pooled_headroom: default
  model.center_foreground: default
  qconfig.ignored_modules: default
  data.settle: 1
