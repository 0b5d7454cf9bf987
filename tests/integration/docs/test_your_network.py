"""Tests of the code in docs/your-network.md, and of its networks and MODNet in the pipeline."""

import re
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import remembering
import torch
from jobs import ROWS, make_data
from jobs import quantize as run_job
from lightning.pytorch import Trainer
from torch import nn
from torchvision.models import mobilenetv3
from transformer import PatchMatting

from ptq4vm import BlockReconstructionModule, VideoMattingDataModule
from ptq4vm.deploy import ExportedNetwork, ExportOptions, export, export_onnx, measure_parity
from ptq4vm.graph import load_model, quantized_layers, read_header
from ptq4vm.matting import matte_video
from ptq4vm.models import create_model, registry
from ptq4vm.pipeline import report_run
from ptq4vm.quantizers import QuantizedLinear
from ptq4vm.video import open_frames, open_writer

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("_coarse_ranges")]
PAGE = Path(__file__).parents[3] / "docs" / "your-network.md"


@pytest.fixture(autouse=True)
def _own_networks(monkeypatch):
    factories = {**registry._FACTORIES, "patch_matting": partial(PatchMatting, depth=1)}
    monkeypatch.setattr(registry, "_FACTORIES", factories)
    # Random weights find nobody in the portraits of the built-in clips.
    cut_out = "ptq4vm.data.sources.builtin.cut_out_person"
    monkeypatch.setattr(cut_out, lambda picture, _: picture[:1].clamp(max=0.9))


@pytest.fixture
def folder(tmp_path, monkeypatch, cache):
    """Return the working directory, which contains a clip of three frames."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    with open_writer(Path("clip.mp4"), (64, 96)) as writer:
        for frame in np.random.default_rng(0).integers(0, 256, (3, 8, 12, 3), np.uint8):
            writer.write(frame.repeat(8, 0).repeat(8, 1))
    return tmp_path


SIZES = {"height": 64, "width": 96}


def make_run(name, folder, **more):
    torch.manual_seed(0)
    torch.save(create_model(name).state_dict(), folder / "weights.pth")
    return run_job(make_data(None, **SIZES), folder / "run", name, folder / "weights.pth", **more)


class Published(nn.Module):
    """Small stand-in for a published network, which returns maps of several scales."""

    @classmethod
    def from_pretrained(cls, name, trust_remote_code):
        assert trust_remote_code
        return cls()

    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(3, 1, 32, 32)

    def forward(self, src):
        x = self.conv(src)
        return [x, nn.functional.interpolate(x, src.shape[2:])]


def test_the_matanyone_example_is_traced(monkeypatch):
    remembering.install(monkeypatch)
    code = (PAGE.parent / "examples" / "matanyone_wrapper.py").read_text()
    exec(code.replace("288", "64").replace("512", "96"), {})  # smaller frames
    assert create_model("matanyone").mask == "first"


@pytest.mark.stress
def test_the_page_runs(folder, monkeypatch):
    names: dict = {}
    transformers = SimpleNamespace(AutoModelForImageSegmentation=Published)
    monkeypatch.setitem(sys.modules, "transformers", transformers)
    full_backbone = mobilenetv3.MobileNetV3

    def make_short_backbone(units, *args, **options):
        return full_backbone(units[:4], *args, **options)  # of fifteen units

    monkeypatch.setattr(mobilenetv3, "MobileNetV3", make_short_backbone)
    torch.manual_seed(0)
    for code in re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL):
        exec(code, names)
    for example in ("trimap_wrapper.py", "own_class.py"):
        exec((PAGE.parent / "examples" / example).read_text(), names)
    result = run_job(make_data(None, **SIZES), folder / "run", names["float_network"], rows=ROWS)
    assert [row.name for row in result.run.rows] == ["float", "biq", "gac"]
    assert "net.backbone.4.block.2.fc1" in (folder / "run" / "report.html").read_text()
    _, problem = report_run(folder / "run", folder / "again.html")
    assert "in memory" in problem

    data = VideoMattingDataModule(num_sequences=2, eval_frames=2, **SIZES)
    phase = BlockReconstructionModule(names["float_network"], qconfig="W8A8")
    Trainer(devices=1).fit(phase, datamodule=data)
    assert phase.settings.solves
    network = load_model(phase.output)
    count = len(quantized_layers(network))
    exported = export(network, 64, 96, Path("people.onnx"))
    assert f"executes {count} of {count} layers as int8" in exported.storage
    matte_video(phase.output, Path("clip.mp4"), alpha=Path("alpha.mp4"))
    assert len(list(open_frames(Path("alpha.mp4")))) == 3

    (folder / "own").mkdir()
    result = make_run("small", folder / "own")
    assert len(quantized_layers(load_model(result.folder))) == 3


@pytest.mark.parametrize(
    ("target", "floats"),
    [("openvino", 0), ("onnxruntime", 2)],  # the first layer and the one that computes alpha
)
def test_linear_layers_run_as_integers(target, floats, folder):
    gac = {"weight_lr": 1e-3, "feature_weight": 0.5, "coherence_weight": 0.1, "window": 2}
    options = {f"model.{name}": value for name, value in gac.items()}
    options["model.keep_better_start"] = False
    result = make_run("patch_matting", folder, target=target, rows=ROWS, options=options)
    network = load_model(result.folder)
    layers = quantized_layers(network)
    assert sum(isinstance(layer, QuantizedLinear) for layer in layers.values()) == 6
    options = ExportOptions(target=target)
    exported = export(network, 64, 96, folder / "q.onnx", options, Path("clip.mp4"))
    assert f"executes {len(layers) - floats} of {len(layers)}" in exported.storage


def test_mixed_precision_layer_by_layer_in_four_bits(folder):
    options = {"model.rounding": "adaround", "model.granularity": "layer"}
    result = make_run("patch_matting", folder, bits="auto", options=options)
    header = read_header(result.checkpoints["auto"])
    assert header["layers"]["embed"] == header["layers"]["head"] == "W8A8"
    assert {"W3A4", "W4A4"} & set(header["layers"].values())
    network = load_model(result.folder)
    options = ExportOptions(pack=True, simulate=True, dynamic_size=True)
    path = export(network, 64, 96, folder / "q.onnx", options, Path("clip.mp4")).path
    parity = measure_parity(network, ExportedNetwork(path), torch.rand(2, 3, 90, 161))
    assert parity.mean < 2e-3


@pytest.mark.stress
def test_modnet(folder):
    options = {"model.qconfig.range_method": "minmax", "model.rounding": "adaround"}
    result = make_run("modnet", folder, rows=ROWS, options=options)
    assert [row.name for row in result.run.rows] == ["float", "biq", "gac"]

    network = load_model(result.folder)
    frames = torch.rand(3, 3, 64, 96)
    with torch.inference_mode():
        # With random weights and instance norm over few pixels, invisible noise flips roundings and
        # changes alpha. The tolerance is derived from this sensitivity.
        noisy = frames + 1e-6 * torch.randn_like(frames)
        alpha = network.unroll(frames[None]).pha
        noisy_alpha = network.unroll(noisy[None]).pha
    tolerance = 2 * float((alpha - noisy_alpha).abs().mean()) + 1e-4
    graph = export_onnx(network, 64, 96, folder / "q.onnx")
    in_openvino = ExportedNetwork(graph, "openvino", 1)
    in_onnxruntime = ExportedNetwork(graph, "onnxruntime", 1)
    assert in_openvino.layers == {"int8": 71, "float32": 0}
    assert measure_parity(network, in_openvino, frames).mean < tolerance
    assert measure_parity(network, in_onnxruntime, frames).mean < tolerance

    float_network = create_model("modnet", weights="weights.pth")
    graph = export_onnx(float_network, 64, 96, folder / "f.onnx", ExportOptions("onnxruntime"))
    assert measure_parity(float_network, ExportedNetwork(graph), frames).mean < 1e-5

    clip = Path("clip.mp4")
    mattes = matte_video(network, clip, alpha=Path("alpha.mp4"), foreground=Path("fgr"))
    assert mattes.frames == 3
    composite = matte_video(in_openvino, clip, composite=Path("over.mp4"))
    assert composite.frames == 3
