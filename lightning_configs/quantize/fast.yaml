# the fastest: 8 bits, and a slim decoder that learns from your clips; for RVM
base: w8a8.yaml
output: runs/fast
rows:
  biq: {title: slim decoder + BIQ}
slim_steps: 2000
block_steps: 60
data:
  source:
    class_path: Auto
    init_args:
      photographs: false  # the built-in people have no real hair and hands to learn from
  num_sequences: 96
  height: 288  # the size at which the model works: the decoder must learn details of that size
  width: 512
  enlarge: 1
  settle: 6
  eval_frames: 12
