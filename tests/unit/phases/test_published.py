"""Tests that every file with a published method has exactly its published settings."""

from dataclasses import fields
from pathlib import Path

import pytest
import yaml

from ptq4vm.phases import BlockReconstructionSettings, GACSettings
from ptq4vm.quantizers import QConfig
from ptq4vm.recipes import read_recipe
from ptq4vm.settings.fit_recipe import phase_defaults
from ptq4vm.settings.published import METHODS, published_qconfig

CONFIGS = Path(__file__).parents[3] / "lightning_configs"


def settings_of_fit(name, published):
    """Return the phase's settings and quantizers of a fit with the published settings added."""
    paths = (CONFIGS / "fit" / f"{name}.yaml", CONFIGS / "published" / f"{published}.yaml")
    files = [yaml.safe_load(path.read_text()) for path in paths]
    group = "block_reconstruction" if published == "biq" else "gac"
    options = phase_defaults(files[-1]["recipe"], group, "W4A8")
    for file in files:
        model = file.get("model", {}).get("init_args", {})
        model["qconfig"] = {**options.get("qconfig", {}), **model.get("qconfig", {})}
        options.update(model)
    kind = BlockReconstructionSettings if published == "biq" else GACSettings
    names = {field.name for field in fields(kind)}
    settings = kind(**{key: value for key, value in options.items() if key in names})
    return settings, options["qconfig"]


@pytest.mark.parametrize("name", ["brecq", "qdrop"])
def test_fits_of_block_reconstruction(name):
    settings, qconfig = settings_of_fit(name, "biq")
    assert settings == METHODS[name]
    assert QConfig(**qconfig) == published_qconfig("W4A8")


def test_a_fit_of_global_calibration():
    assert settings_of_fit("gac", "gac")[0] == METHODS["gac_ofa"]


def test_rows_of_the_papers_comparison():
    for path in (CONFIGS / "paper").glob("*.yaml"):
        run = read_recipe(path)
        assert QConfig(**run["qconfig"]) == published_qconfig("W8A8")
        for name, row in run.get("rows", {}).items():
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
