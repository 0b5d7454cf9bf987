# The second fit of `make demo`: GAC with OFA, on the model and the clips of biq.yaml.
# Only data and length differ from the full fit.
base: ../fit/gac_ofa_w4a4.yaml
model:
  init_args:
    checkpoint: runs/demo_w4a4/biq
data:
  source: Builtin
  num_sequences: 8
  height: 144
  width: 192
  enlarge: 1
  steps_per_epoch: 12
  eval_clips: 3
  eval_frames: 3
trainer:
  default_root_dir: runs/demo_w4a4/gac
  max_epochs: 2
  log_every_n_steps: 1
  val_check_interval: 0.5
