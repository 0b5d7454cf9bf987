# A slim decoder for RVM, as the recipe `fast` learns it. To quantize its model, run biq.yaml with
# --model.slim runs/slim --model.qconfig.bits W8A8
# lightning fit --config fit/slim.yaml      (other widths: --model.widths "[80, 32, 16, 8]")
recipe: fast
model:
  class_path: ptq4vm.phases.SlimModule
  init_args:
    network: rvm_mobilenetv3
data:
  source: Builtin  # for your own clips: --data.source Auto --data.root CLIPS
  num_sequences: 96
  seq_length: 3
  height: 288
  width: 512
  settle: 6
  batch_size: 4
  steps_per_epoch: 100
trainer:
  max_epochs: 20
  default_root_dir: runs/slim
  check_val_every_n_epoch: 1000  # validates once, after the last epoch
  log_every_n_steps: 10
  callbacks:
    # last.ckpt after every epoch, to resume with --ckpt_path last
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        filename: last
        enable_version_counter: false
        save_on_train_epoch_end: true
