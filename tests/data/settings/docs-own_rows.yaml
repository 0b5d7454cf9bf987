command: quantize --data builtin --config rows.yaml
rvm_mobilenetv3:
  bits:
  - W4A4
  target: openvino
  data:
    num_sequences: 4
    seq_length: 3
    height: 96
    width: 160
    enlarge: 2.0
    settle: 12
    eval_clips: 2
    eval_frames: 8
  row mine:
    rounding: codes
    drop_prob: 0.0
    rounding_lr: 0.001
    scale_lr: 4.0e-05
    absolute_scales: true
    steps: 4
    batch_size: 1
    qconfig:
      bits: W4A4
      weight_range: safe
      depthwise_granularity: per_channel
stateless: {}
own_size: {}
