"""A job names what its user probably didn't intend, and says nothing about shipped values."""

import shutil
import warnings
from pathlib import Path

import lightning.pytorch as L
import pytest
import tiny
from jobs import SMALL, execute, flags
from tiny_parts import use_tiny_parts

from ptq4vm.errors import PTQ4VMError
from ptq4vm.phases import BlockReconstructionModule, GACModule
from ptq4vm.recipes import recipes_folder

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges", "_no_report"),
]
CONFIGS = recipes_folder().parent
DATA = flags("data.", **SMALL, settle=1)
TINY = "--model.network tiny --model.weights tiny.pth"
W8A8 = f"fit --config fit/biq_w8a8.yaml {TINY}"
W4A4 = f"fit --config fit/biq_w4a4.yaml {TINY}"
UNSCORED = "--trainer.limit_val_batches=0"


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch, cache):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    tiny.save_weights(Path("tiny.pth"))


@pytest.fixture
def told(capsys):
    """Return a function that runs a job, and returns its notes and warnings."""

    def run(line, *more):
        capsys.readouterr()
        with warnings.catch_warnings(record=True, action="always") as caught:
            assert execute(line, *DATA, *more) == 0
        return "\n".join([capsys.readouterr().err, *(str(each.message) for each in caught)])

    return run


def test_a_fit_says_only_of_the_users_rounding_lr_that_it_had_no_effect(told):
    assert "no effect" not in told(W8A8, UNSCORED)
    (saved,) = Path("runs").rglob("config.yaml")
    assert "no effect" not in told(f"fit --config {saved}")
    assert "rounding_lr 0.002 had no effect" in told(W8A8, UNSCORED, "--model.rounding_lr=0.002")


@pytest.mark.parametrize("recipe", ["nearest", "quick"])
def test_a_recipe_has_no_idle_setting(told, recipe):
    line = f"quantize {TINY} --recipe {recipe} --export false --trainer.devices 1"
    assert "no effect" not in told(line)


def test_a_rate_that_misses_the_retrained_blocks_is_named_on_copied_files(told, monkeypatch):
    use_tiny_parts(monkeypatch.setattr)
    short = ["--model.retrain_factor=1", "--data.steps_per_epoch=1", UNSCORED]
    shutil.copy(CONFIGS / "fit/biq_w4a4.yaml", "copy.yaml")
    assert "no effect" not in told(f"fit --config copy.yaml {TINY}", *short)
    text = told(f"fit --config copy.yaml {TINY} --model.rounding_lr 0.05", *short)
    assert text.count("no effect") == 1
    assert "set retrain_rounding_lr" in text


def test_gac_names_a_newer_model_that_it_passes_over(told, capsys):
    told(W8A8, UNSCORED)
    told(W8A8, UNSCORED, "--model.qconfig.bits=W4A4", "--seed_everything=42")
    with pytest.raises(SystemExit, match="0"):
        execute("fit --config fit/gac_ofa_w4a4.yaml --model.checkpoint runs --print_config")
    assert capsys.readouterr().err.count("W4A4 instead of W8A8") == 1
    for seed, bits, count in ((0, "W8A8", 1), (42, "W4A4", 0)):
        L.seed_everything(seed)
        assert GACModule("runs").qconfig.bits == bits
        assert capsys.readouterr().err.count("not the newest, version_1") == count


def test_gac_says_that_biq_wrote_no_model():
    with pytest.raises(PTQ4VMError, match="BIQ wrote no model"):
        GACModule(BlockReconstructionModule("tiny", "tiny.pth").output)


def test_gac_reports_only_the_users_own_idle_rate(told):
    told(W8A8, UNSCORED)
    line = f"fit --config fit/gac_ofa_w4a4.yaml --model.checkpoint runs/biq_w8a8 {UNSCORED}"
    line += " --data.steps_per_epoch 2"
    assert "no effect" not in told(line, "--trainer.max_epochs=1")
    assert "had no effect" in told(line, "--trainer.max_epochs=1", "--model.weight_lr=1e-9")
