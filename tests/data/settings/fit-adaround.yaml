command: fit --config fit/adaround.yaml
rvm_mobilenetv3:
  model:
    learn_scales: false
    drop_prob: 0.0
    rounding_lr: 0.015
    granularity: layer
  qconfig:
    bits: W4A8
    weight_grid: affine
    weight_range: safe
    depthwise_granularity: per_channel
    small_layers: 0.12
  data:
    num_sequences: 8
    height: 144
    width: 256
    settle: 12
    steps_per_epoch: 30
  epochs: one for each block
stateless:
  data.settle: 1
  data.seq_length: 1
own_size:
  data.height: 512
  data.width: default
  data.settle: 1
  data.seq_length: 1
