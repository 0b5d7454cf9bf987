command: fit --config fit/biq.yaml --model.qconfig.bits W4A4 --seed_everything 1
rvm_mobilenetv3:
  model:
    scale_inputs: true
    rounding: solved
    drop_prob: 0.0
    rounding_lr: 0.015
    scale_lr: 0.01
    affine_lr: 0.005
    retrain_factor: 31
  qconfig:
    bits: W4A4
    weight_grid: affine
    weight_range: safe
    depthwise_granularity: per_channel
  data:
    num_sequences: 8
    height: 144
    width: 256
    settle: 12
    seed: 1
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
