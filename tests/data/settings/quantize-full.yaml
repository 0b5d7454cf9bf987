command: quantize --data builtin --config quantize/full.yaml
rvm_mobilenetv3:
  bits:
  - W8A8
  - W4A8
  - W4A4
  target: openvino
  data:
    num_sequences: 320
    seq_length: 2
    enlarge: 2.0
    settle: 3
    eval_frames: 8
    num_workers: 16
    colored_light: 0.3
  row biq:
    scale_inputs: true
    rounding: solved
    drop_prob: 0.0
    rounding_lr: 0.02
    affine_lr: 0.001
    retrain_factor: 40
    retrain_rounding_lr: 0.015
    retrain_scale_lr: 0.01
    retrain_affine_lr: 0.005
    steps: 200
    batch_size: 4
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
    epochs: 18
    batch_size: 2
stateless: {}
own_size:
  data.eval_frames: 7
