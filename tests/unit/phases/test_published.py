"""Tests that the files of the paper's comparison have the published settings."""

from pathlib import Path

from ptq4vm.utils.yaml_files import read_yaml

CONFIGS = Path(__file__).parents[3] / "lightning_configs"
GRIDS = {
    "placement": "paper",
    "weight_grid": "symmetric",
    "activation_grid": "symmetric",
    "depthwise_granularity": "per_tensor",
    "range_method": "minmax",
}


def test_the_values_are_those_of_the_paper():
    files = [CONFIGS / "published" / name for name in ("biq.yaml", "gac.yaml")]
    biq, gac = (read_yaml(file)["model"]["init_args"] for file in files)
    assert biq["qconfig"].items() >= GRIDS.items()
    assert (biq["scale_lr"], biq["rounding_lr"]) == (4e-5, 1e-3)
    assert (gac["affine"], gac["lr"]) == ("per_layer", 1e-4)
    assert (gac["flow_weight"], gac["l1_weight"]) == (0.05, 0)
