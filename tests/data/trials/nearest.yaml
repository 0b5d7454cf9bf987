# Round to nearest: the shortest fit, for tests whose subject isn't the method.
model:
  class_path: ptq4vm.phases.BlockReconstructionModule
  init_args:
    target: openvino
    qconfig:
      bits: W4A8
      weight_grid: affine
    learn_rounding: false
    learn_scales: false
data:
  source: Builtin
  num_sequences: 8
  height: 144
  width: 256
  steps_per_epoch: 1
trainer:
  default_root_dir: runs/nearest
  check_val_every_n_epoch: 1000
  log_every_n_steps: 1
