# Global calibration (GAC) after biq_w4a4.yaml. Together, they give the model of the recipe w4a4.
# lightning fit --config fit/gac_w4a4.yaml --data.root CLIPS
model:
  class_path: ptq4vm.phases.GACModule
  init_args:
    checkpoint: runs/biq_w4a4  # the newest model in this folder, or a file
    lr: 1.0e-3
    weight_lr: 0.0  # solved codes compensate for each other's errors: changing single ones does harm
    scale_bias: true
    max_grad_norm: 0.01  # low, so that a hard clip counts no more than an easy one
    average: 0.9
    window: 2
    fixed_blocks: auto  # freezes a retrained encoder
    vary: auto
    teacher_weight: 1.0
    feature_weight: 1.0
    truth_weight: 0.0  # true alpha overfits to its people
    flow_weight: 0.0  # 0.05 adds the optical flow loss (OFA)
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
  eval_frames: 8  # of each scored clip
  val_clips: 3  # for the curves; the result is scored on all clips
trainer:
  default_root_dir: runs/gac_w4a4
  max_epochs: 1
  val_check_interval: 0.25
  log_every_n_steps: 1
  callbacks:
    # last.ckpt after every epoch, to resume with --ckpt_path last
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        filename: last
        enable_version_counter: false
        save_on_train_epoch_end: true
