command: fit --config fit/biq_w4a8.yaml --model.qconfig.bits W4A4 --seed_everything 1
rvm_mobilenetv3:
  model:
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
  qconfig:
    bits: W4A4
    weight_grid: affine
    weight_range: safe
    depthwise_granularity: per_channel
    small_layers: 0.12
  data:
    num_sequences: 96
    seq_length: 2
    width: 384
    enlarge: 1.5
    settle: 3
    seed: 1
    steps_per_epoch: 20
    eval_frames: 8
    colored_light: 0.1
    val_clips: 3
    global_batch_size: 8
  epochs: one for each block
stateless: {}
own_size:
  data.num_sequences: 32
  data.width: default
  data.enlarge: default
  data.steps_per_epoch: 40
  data.eval_frames: 4
  data.global_batch_size: 4
  data.height: 512
