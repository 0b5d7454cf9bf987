command: quantize --data builtin --config compare/methods.yaml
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
  row nearest:
    learn_rounding: false
    learn_scales: false
    rounding: solved
    steps: 4
    batch_size: 1
    qconfig:
      bits: W4A4
      weight_range: safe
      depthwise_granularity: per_channel
  row brecq:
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
  row qdrop:
    rounding_lr: 0.001
    scale_lr: 4.0e-05
    absolute_scales: true
    steps: 4
    batch_size: 1
    qconfig:
      bits: W4A4
      weight_range: safe
      depthwise_granularity: per_channel
  row ofa:
    truth_weight: 1.0
    teacher_weight: 0.0
    l1_weight: 0.0
    mse_weight: 1.0
    fgr_weight: 0.0
    state_weight: 0.0
    authors_code: true
    affine: per_layer
    scale_bias: true
    lr: 0.0001
    absolute_scales: true
    max_grad_norm: 0.0
    epochs: 1
    batch_size: 1
stateless: {}
own_size: {}
