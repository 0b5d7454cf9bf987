# Global calibration (GAC) after biq_w8a8.yaml; optional. If it gains nothing, the model stays BIQ's.
# lightning fit --config fit/gac_w8a8.yaml --data.root CLIPS
# After another BIQ, add --model.checkpoint runs/biq_w4a8. The rates and the epochs suit the start.
model:
  class_path: ptq4vm.phases.GACModule
  init_args:
    checkpoint: runs/biq_w8a8  # a file, or a folder: its newest model, preferably of the same seed
data:
  root: builtin  # or the folder of your clips
  source:  # all that the folder has; photographs adds the built-in people and backgrounds
    class_path: ptq4vm.data.Auto
    init_args: {photographs: true}
trainer:
  default_root_dir: runs/gac_w8a8
  log_every_n_steps: 1
