# Block reconstruction (BIQ) with 8-bit weights and activations. It gives the model of the recipe w8a8.
# lightning fit --config fit/biq_w8a8.yaml --data.root CLIPS
model:
  class_path: ptq4vm.phases.BlockReconstructionModule
  init_args:
    target: openvino  # or onnxruntime, tensorrt, litert: decides what is quantized, and on which grids
    qconfig:
      bits: W8A8
    scale_inputs: true
    rounding: solved
    rounding_lr: 0.01
    affine_lr: 0.0  # the solver has fitted scale and bias; another rounding needs 1.0e-3
    drop_prob: 0.0  # with 8-bit activations, QDrop costs more than it gains
data:
  root: builtin  # or the folder of your clips
  source:
    class_path: ptq4vm.data.Auto  # videos, photographs, people with alpha and backgrounds in that folder
    init_args:
      photographs: true  # adds the built-in people and backgrounds
  num_sequences: 48
  seq_length: 2
  height: 144
  width: 256
  enlarge: 2
  settle: 3  # warm-up frames for the recurrent state
  colored_light: 0.3
  batch_size: 1
  steps_per_epoch: 8  # for each block; a rounding other than solved needs about 300
  eval_frames: 8  # of each scored clip
  val_clips: 3  # for the curves; the result is scored on all clips
trainer:  # the model sets max_epochs: one epoch per block
  default_root_dir: runs/biq_w8a8
  check_val_every_n_epoch: 4  # and after the last one
  log_every_n_steps: 1
  callbacks:
    # last.ckpt after every epoch, to resume with --ckpt_path last
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        filename: last
        enable_version_counter: false
        save_on_train_epoch_end: true
