command: fit --config fit/gac_w4a4.yaml
rvm_mobilenetv3:
  model:
    truth_weight: 0.0
    teacher_weight: 1.0
    feature_weight: 1.0
    flow_weight: 0.0
    scale_bias: true
    max_grad_norm: 0.01
    window: 2
    average: 0.9
    vary: auto
    fixed_blocks: retrained
  qconfig:
    bits: W4A8
    weight_grid: affine
    weight_range: safe
    depthwise_granularity: per_channel
    range_method: minmax
    small_layers: 0.12
  data:
    num_sequences: 96
    seq_length: 2
    width: 384
    enlarge: 1.5
    settle: 3
    eval_frames: 8
    colored_light: 0.1
    val_clips: 3
  epochs: 1
stateless: {}
own_size:
  data.num_sequences: 32
  data.width: default
  data.enlarge: default
  data.eval_frames: 4
  data.height: 512
