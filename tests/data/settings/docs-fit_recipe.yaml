command: fit --config fit/biq.yaml --recipe w8a8
rvm_mobilenetv3:
  model:
    scale_inputs: true
    rounding: solved
    drop_prob: 0.0
  qconfig:
    bits: W4A8
    weight_range: safe
    depthwise_granularity: per_channel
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
