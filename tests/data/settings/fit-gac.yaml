command: fit --config fit/gac.yaml
rvm_mobilenetv3:
  model:
    truth_weight: 0.0
    teacher_weight: 1.0
    feature_weight: 0.5
    flow_weight: 0.0
    lr: 0.0003
    weight_lr: 0.0003
    window: 2
  qconfig:
    bits: W4A8
    weight_grid: affine
    weight_range: safe
    depthwise_granularity: per_channel
    range_method: minmax
    small_layers: 0.12
  data:
    num_sequences: 48
    seq_length: 3
    height: 144
    width: 256
    enlarge: 2.0
    settle: 12
  epochs: 4
stateless: {}
own_size:
  data.num_sequences: 32
  data.height: 512
  data.width: default
  data.enlarge: default
