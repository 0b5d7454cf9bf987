command: quantize --data builtin --block_reconstruction.rounding codes
rvm_mobilenetv3:
  bits:
  - W8A8
  target: openvino
  data:
    num_sequences: 48
    seq_length: 2
    height: 144
    width: 256
    enlarge: 2.0
    settle: 3
    eval_frames: 8
    colored_light: 0.3
  row biq:
    rounding: codes
    steps: 300
    batch_size: 1
    qconfig:
      weight_range: safe
      depthwise_granularity: per_channel
    global_batch_size: 2
stateless:
  data.seq_length: 1
  data.settle: 1
own_size:
  data.num_sequences: 32
  data.seq_length: 1
  data.height: 512
  data.width: default
  data.enlarge: default
  data.settle: 1
  data.eval_frames: 4
