command: fit --config fit/qdrop_w4a4.yaml
rvm_mobilenetv3:
  model:
    rounding_lr: 0.2
    scale_lr: 0.01
  qconfig:
    bits: W4A4
    weight_grid: affine
    weight_range: safe
    depthwise_granularity: per_channel
  data:
    num_sequences: 96
    seq_length: 2
    width: 384
    enlarge: 1.5
    settle: 3
    steps_per_epoch: 40
    eval_frames: 8
    colored_light: 0.1
    val_clips: 3
    global_batch_size: 2
  epochs: one for each block
stateless: {}
own_size:
  data.num_sequences: 32
  data.width: default
  data.enlarge: default
  data.eval_frames: 4
  data.height: 512
