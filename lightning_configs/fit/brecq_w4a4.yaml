# BRECQ (arXiv 2102.05426) at W4A4. gac_ofa_w4a4.yaml follows it with --model.checkpoint runs/brecq_w4a4
# lightning fit --config fit/brecq_w4a4.yaml --data.root clips/
# The settings that are left out suit the bits and the network. --print_config shows them.
model:
  class_path: ptq4vm.phases.BlockReconstructionModule
  init_args:
    target: openvino  # the default of `export`; only tensorrt needs a calibration of its own
    qconfig:
      bits: W4A4
      weight_grid: affine
    rounding: adaround
    rounding_lr: 0.2  # high, so that the roundings settle within few steps
    scale_lr: 1.0e-2
    drop_prob: 0.0
data:
  root: builtin  # or the folder of your clips
  source:  # all that the folder has; photographs adds the built-in people and backgrounds
    class_path: ptq4vm.data.Auto
    init_args: {photographs: true}
  steps_per_epoch: 40  # for each block
trainer:
  default_root_dir: runs/brecq_w4a4
  check_val_every_n_epoch: 8  # and after the last block
  num_sanity_val_steps: -1  # a validation before the first step
  log_every_n_steps: 10
