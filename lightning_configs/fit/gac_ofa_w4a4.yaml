# Global calibration (GAC) with the optical flow loss (OFA): the paper's second phase, after qdrop_w4a4.yaml.
# lightning fit --config fit/gac_ofa_w4a4.yaml --data.root CLIPS
model:
  class_path: ptq4vm.phases.GACModule
  init_args:
    checkpoint: runs/qdrop_w4a4  # a file, or a folder: its newest model, preferably of the same seed
    lr: 4.0e-3
    scale_lr: 2.0e-2
    warmup_steps: 8
    weight_lr: 0.0  # as in the paper, the integer weights stay
    scale_bias: true
    max_grad_norm: 0.01  # low, so that a hard clip counts no more than an easy one
    average: 0.8
    fixed_blocks: 0.0  # all blocks learn
    vary: 1.0  # the first phase has fitted the stored clips, so each step gets another zoom and light
    teacher_weight: 0.3  # the feature maps give steadier gradients than alpha
    mse_weight: 0.0
    feature_weight: 1.0
    truth_weight: 0.0  # true alpha overfits to its people
    flow_of: error  # the published OFA is alpha, at the weight 0.05
    flow_weight: 0.3  # 0 leaves OFA out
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
  global_batch_size: 2  # of all processes together
  steps_per_epoch: 36
  eval_frames: 8  # of each scored clip
  val_clips: 3  # for the curves; the result is scored on all clips
trainer:
  default_root_dir: runs/gac_ofa_w4a4
  max_epochs: 2
  val_check_interval: 0.5
  log_every_n_steps: 1
  callbacks:
    # last.ckpt after every epoch, to resume with --ckpt_path last
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        filename: last
        enable_version_counter: false
        save_on_train_epoch_end: true
