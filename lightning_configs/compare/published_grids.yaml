# As published_gac.yaml, on the paper's own quantizers: ours may already remove the shifts that GAC repairs.
base: published_gac.yaml
bits: [W4A8]  # at W4A4, so short a QDrop gives no matte on these grids
output: runs/published_grids
target: null
qconfig:
  placement: paper
  weight_grid: symmetric
  activation_grid: symmetric
  range_method: minmax
