command: quantize --data builtin --config quantize/w4a4.yaml
rvm_mobilenetv3:
  bits:
  - W4A4
  target: openvino
  data:
    num_sequences: 96
    seq_length: 2
    width: 384
    enlarge: 1.5
    settle: 3
    eval_frames: 8
    colored_light: 0.1
  row biq:
    scale_inputs: true
    rounding: solved
    drop_prob: 0.0
    rounding_lr: 0.015
    scale_lr: 0.01
    affine_lr: 0.005
    retrain_factor: 31
    retrain_rounding_lr: 0.0375
    retrain_scale_lr: 0.025
    retrain_affine_lr: 0.01
    steps: 20
    batch_size: 1
    qconfig:
      bits: W4A4
      weight_grid: affine
      weight_range: safe
      depthwise_granularity: per_channel
    global_batch_size: 8
stateless: {}
own_size:
  data.num_sequences: 32
  data.width: default
  data.enlarge: default
  data.eval_frames: 4
  row biq.steps: 40
  row biq.global_batch_size: 4
  data.height: 512
