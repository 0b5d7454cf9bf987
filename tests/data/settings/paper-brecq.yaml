command: quantize --data builtin --config paper/brecq.yaml
rvm_mobilenetv3:
  bits:
  - W8A8
  - W4A8
  - W4A4
  target: null
  data:
    num_sequences: 64
    augment: false
  row brecq:
    drop_prob: 0.0
    rounding_lr: 0.001
    scale_lr: 4.0e-05
    absolute_scales: true
    steps: 20000
    batch_size: 8
    qconfig:
      bits: W4A4
      placement: paper
      activation_grid: symmetric
      range_method: minmax
stateless: {}
own_size: {}
