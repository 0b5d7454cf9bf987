# The paper's steps at W4A4 on built-in clips, in a few minutes; `make demo` runs it
base: ../quantize/w4a4.yaml
output: runs/demo_w4a4
export: false  # no runtime computes with 4-bit activations
rows:
  nearest: {title: round to nearest, options: {learn_rounding: false, learn_scales: false, scale_inputs: false}}
  biq: {title: BIQ}
  ofa: {title: BIQ + GAC + OFA, start: biq}
block_steps: 10
gac_epochs: 10
data:
  source: Builtin
  num_sequences: 8
  seq_length: 4
  enlarge: 1
  eval_clips: 4
  eval_frames: 8
