command: fit --config fit/qdrop_w4a4.yaml --config published/biq.yaml
rvm_mobilenetv3:
  model:
    rounding_lr: 0.001
    scale_lr: 4.0e-05
    absolute_scales: true
  qconfig:
    bits: W4A4
    placement: paper
    activation_grid: symmetric
    range_method: minmax
  data:
    num_sequences: 64
    augment: false
    batch_size: 8
    steps_per_epoch: 20000
    val_clips: 3
    val_frames: 8
  epochs: one for each block
stateless: {}
own_size: {}
