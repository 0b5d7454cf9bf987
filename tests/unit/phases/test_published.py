"""Tests that the files of the paper's comparison have exactly the published settings."""

from pathlib import Path

from benchmarks.common import read_recipe
from ptq4vm.phases import BlockReconstructionSettings, GACSettings
from ptq4vm.quantizers import QConfig
from ptq4vm.settings.published import METHODS

CONFIGS = Path(__file__).parents[3] / "lightning_configs"
GRIDS = {
    "placement": "paper",
    "weight_grid": "symmetric",
    "activation_grid": "symmetric",
    "depthwise_granularity": "per_tensor",
    "range_method": "minmax",
}


def test_rows_of_the_papers_comparison():
    for path in (CONFIGS / "paper").glob("*.yaml"):
        run = read_recipe(path)
        assert QConfig(**run["qconfig"]) == QConfig(**GRIDS)
        for name, row in (run["rows"] or {}).items():
            kind, group = BlockReconstructionSettings, "block_reconstruction"
            if "start" in row:
                kind, group = GACSettings, "gac"
            settings = vars(kind(**{**run[group], **row.get("options", {})}))
            expected = vars(METHODS["gac_ofa" if name == "ofa" else name])
            flow = {"flow", "flow_weights"}  # of RAFT in one of the files
            assert {key: settings[key] for key in settings.keys() - flow} == {
                key: expected[key] for key in expected.keys() - flow
            }, path.name


def test_the_values_are_those_of_the_paper():
    qdrop, gac = METHODS["qdrop"], METHODS["gac_ofa"]
    assert (qdrop.drop_prob, qdrop.scale_lr, qdrop.rounding_lr) == (0.5, 4e-5, 1e-3)
    assert (gac.affine, gac.lr, gac.flow_weight, gac.l1_weight) == ("per_layer", 1e-4, 0.05, 0)
