command: fit --config fit/gac_w8a8.yaml
rvm_mobilenetv3:
  model:
    truth_weight: 0.0
    teacher_weight: 1.0
    l1_weight: 0.0
    mse_weight: 0.0
    log_weight: 2.0
    feature_weight: 1.0
    flow_weight: 0.5
    flow_of: error
    scale_bias: true
    lr: 0.0025
    max_grad_norm: 0.01
    average: 0.8
    vary: 1.0
    fixed_blocks: 0.0
    scale_lr: 0.01
    warmup_steps: 6
  qconfig:
    bits: W4A8
    weight_grid: affine
    weight_range: safe
    depthwise_granularity: per_channel
    range_method: minmax
  data:
    num_sequences: 96
    seq_length: 2
    width: 384
    enlarge: 1.5
    settle: 3
    steps_per_epoch: 24
    eval_frames: 8
    colored_light: 0.1
    val_clips: 3
    global_batch_size: 2
  epochs: 12
stateless: {}
own_size:
  data.num_sequences: 32
  data.width: default
  data.enlarge: default
  data.eval_frames: 4
  data.height: 512
