# The fit of `ptq4vm adapt`: GAC on one clip, without labels. The command adds the model, the clip and the epochs.
model:
  class_path: ptq4vm.phases.GACModule
  init_args:
    lr: 2.0e-3
    scale_lr: null
    weight_lr: 1.0e-3
    warmup_steps: null
    max_grad_norm: 1.0
    window: 2
    average: 0.9
    scale_bias: false
    vary: null  # the model is meant for this clip alone
    fixed_blocks: null
    truth_weight: 0.0
    teacher_weight: 1.0
    feature_weight: 1.0
    l1_weight: 1.0
    mse_weight: 5.0
    log_weight: null
    flow_weight: 0.05
    flow_of: null
trainer:
  check_val_every_n_epoch: 1000  # only after the last epoch
