command: quantize --data builtin --recipe w4a8 --data.height 144 --data.width 256 --data.enlarge 2 --data.seq_length 2
rvm_mobilenetv3:
  bits:
  - W4A8
  target: openvino
  data:
    num_sequences: 192
    seq_length: 2
    height: 144
    width: 256
    enlarge: 2.0
    settle: 3
    eval_frames: 8
    colored_light: 0.3
  row biq:
    scale_inputs: true
    rounding: solved
    drop_prob: 0.0
    rounding_lr: 0.015
    steps: 4
    batch_size: 1
    qconfig:
      bits: W4A8
      weight_grid: affine
      weight_range: safe
      depthwise_granularity: per_channel
      small_layers: 0.12
    global_batch_size: 2
stateless:
  data.settle: 1
own_size:
  data.settle: 1
