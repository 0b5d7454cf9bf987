# Global calibration (GAC) after biq_w8a8.yaml: closer to float in poor light. It suits a GPU.
# lightning fit --config fit/gac_w8a8.yaml --data.root clips/
# After biq_w4a8.yaml, add --model.checkpoint runs/biq_w4a8. If it gains nothing, the model stays BIQ's.
model:
  class_path: ptq4vm.phases.GACModule
  init_args:
    checkpoint: runs/biq_w8a8  # a file, or a folder: its newest model, preferably of the same seed
    # All parameters learn.
    lr: 2.0e-4
    scale_lr: 4.0e-4
    learn_input_scales: true
    weight_lr: 0.008
    weight_stop: 0.85
    warmup_steps: 60
    average: 0.9
    flow_weight: 0.0
    # Each step sees new views of the clips.
    zoom: 1.5
    backgrounds: 0.4
    poor_light: 0.3
    warm_states: 0.5
    large_frames: auto  # a quarter of the steps, if the model has a refiner
data:
  root: builtin  # or the folder of your clips
  source:  # all that the folder has; photographs adds the built-in people and backgrounds
    class_path: ptq4vm.data.Auto
    init_args: {photographs: true}
  num_sequences: 144
  height: 224
  width: 288
  enlarge: 1.8
  global_batch_size: 4
  steps_per_epoch: 100
trainer:
  default_root_dir: runs/gac_w8a8
  max_epochs: 6
  num_sanity_val_steps: -1  # a validation before the first step
  log_every_n_steps: 10  # a logged step waits for the GPU
