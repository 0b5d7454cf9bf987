command: quantize --data builtin --config quantize/nearest.yaml
rvm_mobilenetv3:
  bits:
  - W8A8
  target: openvino
  data:
    num_sequences: 8
    seq_length: 2
    height: 144
    width: 256
    enlarge: 2.0
    eval_clips: 2
    eval_frames: 4
  row nearest:
    scale_inputs: true
    learn_rounding: false
    learn_scales: false
    rounding: codes
    rounding_lr: 0.015
    affine_lr: 0.001
    steps: 100
    batch_size: 1
    qconfig:
      weight_range: safe
      depthwise_granularity: per_channel
stateless:
  data.seq_length: 1
own_size:
  data.seq_length: 1
  data.height: 512
  data.width: default
  data.enlarge: default
