# BRECQ (arXiv 2102.05426) at W4A4. gac_ofa_w4a4.yaml follows it with --model.checkpoint runs/brecq_w4a4
# lightning fit --config fit/brecq_w4a4.yaml --data.root CLIPS
model:
  class_path: ptq4vm.phases.BlockReconstructionModule
  init_args:
    target: openvino  # or onnxruntime, tensorrt, litert: decides what is quantized, and on which grids
    qconfig:
      bits: W4A4
      weight_grid: affine
    rounding: adaround
    rounding_lr: 0.2  # high, so that the roundings settle within few steps
    scale_lr: 1.0e-2
    drop_prob: 0.0
follow_network: size  # a network with a size of its own gets clips of that size
data:
  root: builtin  # or the folder of your clips
  source:
    class_path: ptq4vm.data.Auto  # videos, photographs, people with alpha and backgrounds in that folder
    init_args:
      photographs: true  # adds the built-in people and backgrounds
  num_sequences: 96
  seq_length: 2
  height: 288
  width: 384
  enlarge: 1.5
  settle: 3  # warm-up frames for the recurrent state
  colored_light: 0.1
  global_batch_size: 2  # of all processes together; the steps are tuned for it
  steps_per_epoch: 40  # for each block
  eval_frames: 8  # of each scored clip
  val_clips: 3  # for the curves; the result is scored on all clips
trainer:  # the model sets max_epochs: one epoch per block
  default_root_dir: runs/brecq_w4a4
  check_val_every_n_epoch: 8  # and after the last one
  log_every_n_steps: 10
  callbacks:
    # last.ckpt after every epoch, to resume with --ckpt_path last
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        filename: last
        enable_version_counter: false
        save_on_train_epoch_end: true
