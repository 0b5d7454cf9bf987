# The first fit of `make demo`: QDrop at W4A4 on a few small built-in clips.
# Its two small steps for each block give a poor model, so GAC gains far more than after a full fit.
base: ../fit/qdrop_w4a4.yaml
model:
  init_args:
    rounding_lr: 0.02
data:
  source: Builtin
  num_sequences: 8
  height: 144
  width: 192
  enlarge: 1
  steps_per_epoch: 2
  eval_clips: 3
  eval_frames: 3
trainer:
  default_root_dir: runs/demo_w4a4/biq
  log_every_n_steps: 1
