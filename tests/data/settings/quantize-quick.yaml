command: quantize --data builtin --config quantize/quick.yaml
rvm_mobilenetv3:
  bits:
  - W8A8
  target: openvino
  data:
    seq_length: 2
    height: 144
    width: 256
    enlarge: 2.0
    settle: 3
    eval_frames: 6
    colored_light: 0.3
  row biq:
    scale_inputs: true
    rounding: solved
    drop_prob: 0.0
    steps: 2
    batch_size: 1
    qconfig:
      weight_range: safe
      depthwise_granularity: per_channel
stateless:
  data.seq_length: 1
  data.settle: 1
own_size:
  data.seq_length: 1
  data.height: 512
  data.width: default
  data.enlarge: default
  data.settle: 1
