# with --max_difference: the smallest of four models that passes
bits:
  W4A8: {model.qconfig.small_layers: 0.0}
  W4A8_mixed12: {model.qconfig.small_layers: 0.12}
  W4A8_mixed40: {model.qconfig.small_layers: 0.4}
  W8A8:
rows:
  biq:
    config: fit/biq_w8a8.yaml
    options:
      trainer.check_val_every_n_epoch: 1000  # only after the last block, which saves time
      trainer.num_sanity_val_steps: 0
