"""Exported models have PyTorch's shapes at every frame size and ratio."""

import math
import random

import numpy as np
import pytest
import torch
from jobs import stress
from networks import random_network
from torch.nn import functional as F

from ptq4vm.deploy import ExportedNetwork, ExportOptions, export_onnx
from ptq4vm.deploy.executorch_export import export_program
from ptq4vm.deploy.litert.translate import export_litert
from ptq4vm.deploy.onnx.exact_sizes import storable_scale
from ptq4vm.models.base import Block, MattingModel
from ptq4vm.settings.frames import auto_downsample_ratio

USUAL = [(600, 800), (480, 854), (1080, 1080), (900, 1600), (768, 1366), (1280, 720)]
TARGETS = {
    "openvino": (export_onnx, "a.onnx", "openvino"),
    "onnxruntime": (export_onnx, "a.onnx", "onnxruntime"),
    "tensorrt": (export_onnx, "a.onnx", "onnxruntime"),
    "qonnx": (export_onnx, "a.onnx", "onnxruntime"),
    "litert": (export_litert, "a.tflite", "ai_edge_litert"),
    "executorch": (export_program, "a.pte", "executorch"),
}


def draw_sizes(count):
    """Return sizes with ratios: the automatic one, or one that a user would type."""
    generator = random.Random(0)
    drawn = [(size, auto_downsample_ratio(*size)) for size in USUAL]
    for _ in range(count):
        size = generator.randrange(100, 2000, 10), generator.randrange(100, 2000, 2)
        typed = generator.randrange(10, 100) / 100
        drawn.append((size, generator.choice([auto_downsample_ratio(*size), typed])))
    return drawn


class Shrinking(MattingModel):
    """Shrinks its frames as RVM does, and keeps them as its state."""

    name = "shrinking"

    def __init__(self, ratio):
        super().__init__()
        self.downsample_ratio = ratio
        self.gain = torch.nn.Parameter(torch.tensor(0.5))

    def initial_state(self, src):
        sides = (int(side * self.downsample_ratio) for side in src.shape[2:])
        return (src.new_zeros(len(src), 3, *sides),)

    def blocks(self):
        return (Block("all", ("src",), ("fgr", "pha"), self._matte, state=0),)

    def _matte(self, src, state):
        options = {"mode": "bilinear", "recompute_scale_factor": False}
        small = F.interpolate(src, scale_factor=self.downsample_ratio, **options)
        return src * self.gain, src[:, :1] * self.gain, (state + small) * self.gain


def run_both(network, size, target, folder):
    write, name, package = TARGETS[target]
    pytest.importorskip(package)
    exported = ExportedNetwork(write(network, *size, folder / name, ExportOptions(target)))
    ramp = torch.linspace(0, 255, size[1]).round().expand(1, 2, 3, *size) / 255
    with torch.no_grad():
        output, expected = exported.unroll(ramp), network.unroll(ramp)
    states = [state.movedim(3, 1) if target == "litert" else state for state in output.state]
    assert output.pha.shape == expected.pha.shape
    assert [state.shape for state in states] == [state.shape for state in expected.state]
    return states, expected.state


def test_a_stored_scale_gives_the_size_of_pytorch_in_32_and_in_64_bits():
    for size, ratio in draw_sizes(2000):
        for side in size:
            stored = np.float32(storable_scale(side, ratio))
            expected = F.interpolate(torch.empty(1, 1, side), scale_factor=ratio).shape[2]
            assert int(np.float32(side) * stored) == math.floor(side * float(stored)) == expected
            assert stored == pytest.approx(ratio, rel=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    "target", [stress(name) if name == "executorch" else name for name in TARGETS]
)
def test_every_target_shrinks_frames_as_pytorch(target, tmp_path):
    for size, ratio in draw_sizes(2 if target == "executorch" else 14):
        states, expected = run_both(Shrinking(ratio).eval(), size, target, tmp_path)
        torch.testing.assert_close(states[0], expected[0], atol=0.01, rtol=0)


@pytest.mark.stress
@pytest.mark.parametrize(("target", "size"), list(zip(TARGETS, USUAL, strict=False)))
def test_rvm_is_exported_at_usual_sizes(target, size, tmp_path):
    network = random_network()
    network.downsample_ratio = auto_downsample_ratio(*size)
    run_both(network, size, target, tmp_path)
