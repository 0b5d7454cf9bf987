command: quantize --data builtin --config quantize/w4a4_mixed.yaml
rvm_mobilenetv3:
  bits:
  - auto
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
    steps: 100
    batch_size: 1
    qconfig:
      bits: W4A4
      weight_grid: affine
      weight_range: safe
      depthwise_granularity: per_channel
  row ofa:
    truth_weight: 0.0
    teacher_weight: 1.0
    feature_weight: 1.0
    flow_weight: 0.0
    scale_bias: true
    max_grad_norm: 0.01
    window: 2
    average: 0.9
    vary: auto
    fixed_blocks: retrained
    epochs: 1
    batch_size: 1
stateless: {}
own_size:
  data.num_sequences: 32
  data.width: default
  data.enlarge: default
  data.eval_frames: 4
  data.height: 512
