command: quantize --data builtin --config compare/demo.yaml
rvm_mobilenetv3:
  bits:
  - W4A4
  target: openvino
  data:
    num_sequences: 8
    height: 144
    width: 256
    settle: 3
    eval_clips: 4
    eval_frames: 8
    colored_light: 0.1
  row nearest:
    learn_rounding: false
    learn_scales: false
    rounding: solved
    drop_prob: 0.0
    rounding_lr: 0.015
    scale_lr: 0.01
    affine_lr: 0.005
    retrain_factor: 40
    steps: 10
    batch_size: 1
    qconfig:
      bits: W4A4
      weight_grid: affine
      weight_range: safe
      depthwise_granularity: per_channel
  row biq:
    scale_inputs: true
    rounding: solved
    drop_prob: 0.0
    rounding_lr: 0.015
    scale_lr: 0.01
    affine_lr: 0.005
    retrain_factor: 40
    steps: 10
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
    scale_bias: true
    max_grad_norm: 0.01
    window: 2
    average: 0.9
    vary: auto
    fixed_blocks: retrained
    epochs: 10
    batch_size: 1
stateless: {}
own_size:
  data.height: 512
  data.width: default
  data.eval_frames: 4
