"""One YAML file names a network of the user for both fits, `quantize`, `export` and `evaluate`."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import yaml
from jobs import execute, refused
from safetensors.torch import load_file

from ptq4vm.graph import read_header
from ptq4vm.models import registry

MINE = """
import torch
from torch import nn
from ptq4vm.models import from_module

class Net(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.patches, self.norm = nn.Conv2d(3, width, 4, 4), nn.LayerNorm(width)
        self.mix, self.head = nn.Linear(width, width), nn.Linear(width, 16)

    def forward(self, src):
        x = self.head(self.mix(self.norm(self.patches(src).flatten(2).mT)).tanh())
        return (1 + nn.functional.pixel_shuffle(x.mT.unflatten(2, (8, 12)), 4)).sigmoid()

def make(width=8):
    torch.manual_seed(0)
    return from_module(Net(width), (32, 48), own_size=True, name="mine", max_layers=1)

def plain():
    return Net(8)
"""
SMALL = "--data.num_sequences 2 --data.eval_clips 1 --data.eval_frames 2 --trainer.accelerator cpu"
BIQ = f"fit --config fit/biq_w4a8.yaml {SMALL} --data.steps_per_epoch 1"
GAC = "fit --config fit/gac_ofa_w4a4.yaml --model.checkpoint runs/biq_w4a8 --trainer.max_epochs 1"
GAC += f" {SMALL} --data.steps_per_epoch 2"


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch, cache):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(registry, "_FACTORIES", {**registry._FACTORIES})
    monkeypatch.setattr(registry, "_TRAINED", {})
    Path("mine.py").write_text(MINE)
    Path("mine.yaml").write_text("network: {class_path: mine.make, init_args: {width: 6}}")


def forget():
    """Be as a new process."""
    registry._FACTORIES.pop("mine")
    registry._TRAINED.clear()
    sys.modules.pop("mine")


def saved(root, name):
    (path,) = Path(root).rglob(name)
    return path


@pytest.mark.usefixtures("_coarse_ranges")
def test_both_fits_run_at_the_own_size_and_their_model_is_exported(capsys):
    assert execute(BIQ, "--config", "mine.yaml", "--model.qconfig.bits", "W8A8") == 0
    data = yaml.safe_load(saved("runs/biq_w4a8", "config.yaml").read_text())["data"]
    assert (data["height"], data["width"], data["seq_length"]) == (32, 48, 1)
    forget()
    assert "--network my_file.make" in refused(capsys, GAC)
    assert "mine" not in sys.modules, "a stored model imports nothing"
    assert execute(GAC, "--config", "mine.yaml") == 0
    data = yaml.safe_load(saved("runs/gac_ofa_w4a4", "config.yaml").read_text())["data"]
    assert data["seq_length"] == 2
    model = saved("runs/gac_ofa_w4a4", "quantized.safetensors")
    assert read_header(model)["network"] == "mine"
    forget()
    Path("mine.py").write_text(MINE.replace("width=8", "width=6 "))
    assert execute(f"export {model} --network mine.make --size 32x48 --out mine.onnx") == 0


@pytest.mark.usefixtures("_no_report")
@pytest.mark.stress
def test_quantize_takes_the_file_and_a_fit_repeats_its_row():
    line = f"quantize --recipe quick --config mine.yaml --data builtin {SMALL} --export false"
    assert execute(line, "--output", "run") == 0
    assert json.loads(saved("run", "run.json").read_text())["settings"]["data"]["size"] == [32, 48]
    forget()
    assert execute("fit --trainer.default_root_dir runs --config", saved("run", "config.yaml")) == 0
    models = Path("run/w8a8/quantized.safetensors"), saved("runs", "quantized.safetensors")
    torch.testing.assert_close(*map(load_file, models), rtol=0, atol=0)


def test_a_stated_size_stays_and_a_path_names_the_network_too():
    assert execute(BIQ, "--model.network", "mine.make", "--data.height", "64") == 0
    config = yaml.safe_load(saved("runs", "config.yaml").read_text())
    assert (config["data"]["height"], config["data"]["width"]) == (64, 256)
    assert config["network"] == "mine.make"


def test_at_four_bits_it_is_said_once_that_nothing_is_retrained(capsys, recwarn):
    assert execute(BIQ.replace("w4a8", "w4a4"), "--config", "mine.yaml") == 0
    warned = " ".join(str(warning.message) for warning in recwarn)
    assert (capsys.readouterr().err + warned).count("Only RVM MobileNetV3 is retrained") == 1
    assert "retrain_factor" not in warned


@pytest.mark.parametrize(
    ("network", "message"),
    [("mine", "from_module"), ("mine.plain", "got Net"), ("mine.missing", "Can't import")],
)
def test_mistakes_are_named(capsys, network, message):
    assert message in refused(capsys, BIQ, "--network", network)


def test_a_registered_network_is_not_offered_the_weights_of_others(capsys):
    message = refused(capsys, BIQ, "--model.network", "tiny")
    assert "--model.weights" in message
    assert "raft" not in message


@pytest.mark.posix
@pytest.mark.stress
def test_both_fits_run_in_two_processes():
    for line in (BIQ, GAC):
        words = [*line.split(), "--config", "mine.yaml", "--trainer.devices", "2"]
        subprocess.run([sys.executable, "-m", "ptq4vm", *words], check=True, timeout=600)
    assert read_header(saved("runs/gac_ofa_w4a4", "quantized.safetensors"))["network"] == "mine"
