command: quantize --data builtin --config quantize/demo.yaml
rvm_mobilenetv3:
  bits:
  - W8A8
  target: openvino
  data:
    num_sequences: 8
    seq_length: 2
    height: 144
    width: 256
    settle: 3
    eval_clips: 3
    eval_frames: 4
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
  data.settle: 1
