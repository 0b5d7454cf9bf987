# w8a8, then GAC: closer to float in poor light; for a GPU
rows:
  biq:
    config: fit/biq_w8a8.yaml
    options:
      trainer.check_val_every_n_epoch: 1000  # only after the last block, which saves time
      trainer.num_sanity_val_steps: 0
  gac:
    config: fit/gac_w8a8.yaml
    start: biq
