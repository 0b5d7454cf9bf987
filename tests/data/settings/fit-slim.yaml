command: fit --config fit/slim.yaml
rvm_mobilenetv3:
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
  epochs: 10
