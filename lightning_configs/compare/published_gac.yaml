# The published GAC for the paper's 880 steps, with and without OFA, after QDrop at W4A4. Frames and batches are small.
# ptq4vm quantize --config compare/published_gac.yaml --data CLIPS --data.seed 0 --output runs/published_gac_0
base: ablation.yaml
output: runs/published_gac
rows:
  qdrop: {title: QDrop, method: qdrop, options: {rounding_lr: 0.05}}  # the published rate suits 20,000 steps
  gac: {title: QDrop + GAC, start: qdrop, method: gac}
  ofa: {title: QDrop + GAC + OFA, start: qdrop, method: gac_ofa}
block_steps: 100
gac_epochs: 11  # of 80 steps
trainer:
  devices: 1  # more would share these steps
follow_network: true  # a network with its own size or without a state gets clips that suit it
data:
  num_sequences: 80
  seq_length: 2
  height: 96
  width: 160
  settle: 0
