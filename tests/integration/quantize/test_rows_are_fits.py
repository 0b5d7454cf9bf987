"""Each row of `quantize` is an ordinary fit, and a recipe names its fits."""

import sys
from pathlib import Path

import pytest
import tiny
import torch
import yaml
from jobs import SMALL, execute, flags, refused, skip_report
from safetensors.torch import load_file

from ptq4vm.pipeline.recipe import open_recipe

OWN_PHASE = """
from ptq4vm import GACModule

class Frozen(GACModule):
    def losses(self, *args):
        return {name: 0 * term for name, term in super().losses(*args).items()}
"""


@pytest.fixture
def run(tmp_path, cache, monkeypatch, _coarse_ranges):
    """Return a function that runs `quantize` or `fit` on a tiny network."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    skip_report(monkeypatch.setattr)
    tiny.save_weights(Path("tiny.pth"))
    data = flags("data.", **SMALL, cache_dir=cache)

    def command(line):
        if line.startswith("fit"):
            line += " --model.network tiny --model.weights tiny.pth --trainer.limit_val_batches 0"
        else:
            line += " --network tiny --weights tiny.pth --data builtin --output run"
        assert execute(line, *data) == 0

    return command


def assert_same_tensors(first, second):
    torch.testing.assert_close(load_file(first), load_file(second), rtol=0, atol=0)


@pytest.mark.parametrize(
    ("options", "bits"), [("", "w8a8"), ("--recipe w4a8", "w4a8"), ("--bits [W4A4]", "w4a4")]
)
def test_a_recipe_gives_the_tensors_of_its_fit(run, options, bits):
    run(f"quantize {options}")
    run(f"fit --config fit/biq_{bits}.yaml --model.output fit.safetensors")
    assert_same_tensors(f"run/{bits}/quantized.safetensors", "fit.safetensors")


def test_rows_run_fit_files_with_a_phase_of_the_user(run):
    Path("frozen_phase.py").write_text(OWN_PHASE)
    Path("frozen.yaml").write_text("model: {class_path: frozen_phase.Frozen}")
    Path("study.yaml").write_text(
        "rows: {qdrop: {config: fit/qdrop_w4a4.yaml}, mine: {config: frozen.yaml, start: qdrop}}"
    )
    run("quantize --config study.yaml --block_steps 2 --gac_epochs 1")
    options = "--data.steps_per_epoch 2 --model.output fit.safetensors"
    run(f"fit --config fit/qdrop_w4a4.yaml {options}")
    assert_same_tensors("run/w4a4/qdrop.safetensors", "fit.safetensors")
    config = yaml.safe_load(Path("run/w4a4/mine/config.yaml").read_text())
    assert config["model"]["class_path"] == "frozen_phase.Frozen"
    assert config["trainer"]["max_epochs"] == 1
    assert Path("run/w4a4/mine.safetensors").is_file()


def test_a_file_with_only_bits_builds_on_the_default_recipe(tmp_path):
    (tmp_path / "mine.yaml").write_text("bits: [W8A8]")
    assert open_recipe(tmp_path / "mine.yaml").settings == open_recipe("w8a8").settings


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("rows: {a: {config: missing.yaml}}", "missing.yaml"),
        ("rows: {a: {config: fit/gac_ofa_w4a4.yaml}}", "`start`"),
        ("rows: {a: {config: quantize/w8a8.yaml}}", "quantize"),
        ("fits: {gac: fit/biq_w8a8.yaml}", "`config` of a row"),
        ("fits: {biq: fit/biq_w8a8.yaml}", "block_reconstruction"),
    ],
)
def test_a_wrong_fit_file_is_refused(tmp_path, capsys, text, told):
    (tmp_path / "mine.yaml").write_text(text)
    assert told in refused(capsys, "quantize --data builtin --config", tmp_path / "mine.yaml")
