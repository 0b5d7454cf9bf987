"""`ptq4vm export FIT` without options, and what a fit says about it."""

import shlex
import sys
from pathlib import Path

import cv2
import lightning.pytorch as L
import numpy as np
import pytest
import tiny
import torch
from jobs import NEAREST, QUIET, SMALL, execute, flags, make_data, refused

from ptq4vm import BlockReconstructionModule, GACModule, load_model
from ptq4vm.matting import ExportedModel
from ptq4vm.matting.opening import open_model
from ptq4vm.matting.runtimes.description import read_description
from ptq4vm.models import registry

pytestmark = pytest.mark.usefixtures("_coarse_ranges")
FIT = Path("lightning_logs/version_0")
TINY = ["--model.network=tiny", "--model.weights=tiny.pth"]
UNSCORED = [*flags("data.", **SMALL), "--trainer.limit_val_batches=0"]
OWN_NETWORK = """
from torch import nn, manual_seed
from ptq4vm.models import from_module

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Conv2d(3, 4, 1), nn.Conv2d(4, 1, 1)

    def forward(self, src):
        return (1 + self.last(self.first(src).relu())).sigmoid()

def make():
    manual_seed(0)
    return from_module(Net(), (32, 48), name="app_net")
"""


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch, cache):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    tiny.save_weights(Path("tiny.pth"))


def fit(cache, phase=None, **settings):
    """Run a short fit with a stock Trainer; return the phase."""
    phase = phase or BlockReconstructionModule("tiny", "tiny.pth", **settings)
    epochs = {"max_epochs": 1} if isinstance(phase, GACModule) else {}
    L.Trainer(**QUIET, **epochs).fit(phase, datamodule=make_data(cache, steps_per_epoch=1))
    return phase


def printed_export(capsys):
    """Return the words of the `export` command that a fit has printed."""
    (line,) = (line for line in capsys.readouterr().out.splitlines() if "ptq4vm export" in line)
    return shlex.split(line.partition("ptq4vm ")[2])


@pytest.mark.parametrize(("bits", "target"), [("W8A8", "auto"), ("W4A4", "auto"), ("W4A8", None)])
def test_the_folder_of_a_stock_trainer_gives_a_file_for_every_size(cache, bits, target):
    fit(cache, qconfig=bits, target=target)
    assert execute("export", FIT) == 0
    assert open_model(FIT, device="cpu").path == FIT / "model.onnx"
    for size in ((32, 48), (70, 54)):
        frame = np.random.default_rng(0).integers(0, 256, (*size, 3), np.uint8)
        _, alpha, _ = ExportedModel(FIT / "model.onnx").open(size)(frame, None)
        src = torch.from_numpy(frame).permute(2, 0, 1)[None, None] / 255
        expected = 255 * load_model(FIT).unroll(src).pha.squeeze().numpy()
        assert np.abs(alpha - expected).mean() < 0.5


def test_summary_and_report_name_the_command(capsys):
    assert execute("fit --config", NEAREST, *TINY, *flags("data.", **SMALL)) == 0
    command = printed_export(capsys)
    folder = Path("runs/nearest") / FIT
    assert command == ["export", str(folder)]
    assert execute("report", folder) == 0
    assert f"ptq4vm export {folder}<" in (folder / "report.html").read_text()
    assert execute("", *command) == 0
    cv2.imwrite("frame.png", np.full((40, 56, 3), 90, np.uint8))
    assert execute("matte frame.png --alpha alpha.png --model", folder / "model.onnx") == 0
    assert cv2.imread("alpha.png").shape[:2] == (40, 56)


def test_the_file_is_for_the_target_of_the_first_fit(cache):
    fit(cache, GACModule(fit(cache, qconfig="W8A8", target="onnxruntime")))
    folder = FIT.with_name("version_1")
    assert execute("export", folder) == 0
    assert execute("export --size 32x48", folder) == 0
    for name in ("model.onnx", "model_32x48.onnx"):
        assert read_description(folder / name)["target"] == "onnxruntime"


def test_only_tensorrt_needs_another_fit(cache, capsys):
    fit(cache, qconfig="W8A8")
    message = refused(capsys, "export --target tensorrt", FIT)
    assert "fit --model.target tensorrt" in message
    assert not (FIT / "model.onnx").exists()
    assert execute("export --target onnxruntime", FIT) == 0
    assert read_description(FIT / "model.onnx")["target"] == "onnxruntime"


@pytest.mark.parametrize(
    "option", ["--outputs alpha", "--target litert", "--out a.tflite", "--downsample_ratio 0.5"]
)
def test_an_option_of_fixed_shapes_asks_for_the_size(capsys, option):
    message = refused(capsys, f"export tiny.pth --network tiny {option}")
    assert option.split()[0] in message
    assert "--size" in message


def test_the_default_name_replaces_no_file_of_the_user(capsys):
    Path("tiny.onnx").write_text("mine")
    assert "--overwrite" in refused(capsys, "export tiny.pth --network tiny")
    assert Path("tiny.onnx").read_text() == "mine"


def test_a_network_of_one_size_is_told_what_to_add(capsys, monkeypatch):
    monkeypatch.setattr(tiny.TinyMatting, "fixed_size", (32, 48))
    assert execute("fit --config", NEAREST, *TINY, *UNSCORED) == 0
    command = printed_export(capsys)
    assert "--size 32x48" in refused(capsys, "export runs/nearest")
    assert execute("", *command) == 0
    assert ("runs/nearest" / FIT / "model_32x48.onnx").is_file()


def test_the_command_opens_a_network_of_the_user(capsys, monkeypatch):
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(registry, "_FACTORIES", {**registry._FACTORIES})
    monkeypatch.setattr(registry, "_TRAINED", {})
    Path("app_net.py").write_text(OWN_NETWORK)
    assert execute("fit --network app_net.make --config", NEAREST, *UNSCORED) == 0
    command = printed_export(capsys)
    del registry._FACTORIES["app_net"], registry._TRAINED["app_net"]  # as in a new process
    assert "--network my_file.make" in refused(capsys, "export runs/nearest")
    assert execute("", *command) == 0
    assert read_description("runs/nearest" / FIT / "model.onnx")["size"] is None
