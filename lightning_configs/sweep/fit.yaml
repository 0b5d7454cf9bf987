# W&B sweep over a fit: two amounts of calibration data, with three seeds each. It needs a W&B account.
#   wandb sweep lightning_configs/sweep/fit.yaml
# Then run the `wandb agent` command that this prints, on as many machines as you like.
# `ptq4vm compare runs/biq_w8a8` gives the table.
project: ptq4vm
program: lightning  # required by W&B, but `command` decides what runs
method: grid
metric: {name: result/mad_to_float, goal: minimize}  # alpha error relative to the float model
parameters:  # any option of the fit
  data.root:
    value: data  # the folder of `ptq4vm data data`, or of your clips
  data.num_sequences:
    values: [16, 48]
  seed_everything:
    values: [0, 1, 2]
command:
  - lightning
  - fit
  - --config=fit/biq_w8a8.yaml
  - --config=logger/wandb.yaml
  - ${args}
