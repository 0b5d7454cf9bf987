# Block reconstruction (BIQ) with 4-bit weights and activations, as in the recipe w4a4. gac_w4a4.yaml follows it.
# lightning fit --config fit/biq_w4a4.yaml --data.root CLIPS
model:
  class_path: ptq4vm.phases.BlockReconstructionModule
  init_args:
    target: openvino  # or onnxruntime, tensorrt, litert: decides what is quantized, and on which grids
    qconfig:
      bits: W4A4
      weight_grid: affine
    scale_inputs: true
    rounding: solved
    retrain_factor: 40  # epochs of RVM's first part; no rounding of the float weights makes up for 4-bit activations
    rounding_lr: 0.015
    scale_lr: 1.0e-2
    affine_lr: 5.0e-3
    drop_prob: 0.0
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
  batch_size: 1
  steps_per_epoch: 100
  eval_frames: 8  # of each scored clip
  val_clips: 3  # for the curves; the result is scored on all clips
trainer:  # the model sets max_epochs: one epoch per block, several for a retrained part
  default_root_dir: runs/biq_w4a4
  check_val_every_n_epoch: 4  # and after the last one
  log_every_n_steps: 10
  callbacks:
    # last.ckpt after every epoch, to resume with --ckpt_path last
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        filename: last
        enable_version_counter: false
        save_on_train_epoch_end: true
