"""Exports of small networks do no needless work."""

import numpy as np
import onnx
import pytest
import torch
from networks import calibrated, export_every_size
from torch import nn
from torch.nn import functional as F

from ptq4vm.deploy import ExportedNetwork, ExportOptions, export_onnx
from ptq4vm.deploy.layers.tiny_values import zero_tiny_values_
from ptq4vm.deploy.onnx.exact_sizes import SameSizes
from ptq4vm.deploy.parity import measure_parity
from ptq4vm.deploy.passes.simplify import Links
from ptq4vm.models import from_module
from ptq4vm.quantizers import QConfig

SIZE = (32, 48)


def operators(path):
    return {node.op_type for node in onnx.load(path).graph.node}


@pytest.mark.parametrize("target", ["openvino", "onnxruntime"])
def test_nothing_is_resized_to_its_own_size(target, tmp_path):
    net = nn.Sequential(nn.Conv2d(3, 1, 1), nn.Upsample(scale_factor=1.0), nn.Upsample(SIZE))
    network = from_module(net, SIZE, own_size=True, name="same_size")
    path = export_onnx(network, *SIZE, tmp_path / "a.onnx", ExportOptions(target))
    assert operators(path) - {"Identity"} == {"Conv"}


def test_a_scale_that_keeps_the_size_still_moves_pixels():
    x = torch.rand(1, 1, 8, 8)
    options = {"scale_factor": (1.1, 1.0), "mode": "bicubic"}
    with SameSizes():
        resized = F.interpolate(x, **options)
    assert resized.equal(F.interpolate(x, **options))


@pytest.mark.slow
@pytest.mark.parametrize("exporter", ["torchscript", "torch.export"])
@torch.no_grad()
def test_few_channels_are_resized_quickly_for_any_frame(exporter, tmp_path, monkeypatch):
    if exporter == "torch.export":
        monkeypatch.delattr(torch.onnx, "register_custom_op_symbolic", raising=False)
    net = nn.Sequential(
        nn.Conv2d(3, 2, 4, 4),
        nn.UpsamplingBilinear2d(scale_factor=2),
        nn.Upsample(scale_factor=2, mode="bilinear"),
        nn.Conv2d(2, 1, 1),
        nn.Sigmoid(),
    )
    network = from_module(net, SIZE, own_size=True, name="two_classes")
    exported = ExportedNetwork(export_every_size(network, tmp_path / "a.onnx", "openvino"))
    assert "Resize" not in operators(exported.path)
    for size in (SIZE, (75, 131), (50, 33)):
        src = torch.rand(1, 3, *size)
        small = net(F.interpolate(src, SIZE, mode="bilinear"))
        expected = F.interpolate(small, size, mode="bilinear")
        torch.testing.assert_close(exported.forward_frame(src, ()).pha, expected, atol=1e-5, rtol=0)


@pytest.mark.parametrize("bits", [8, 32])
@torch.no_grad()
def test_no_constant_is_subnormal(bits, tmp_path):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Conv2d(3, 4, 1), nn.PReLU(4), nn.BatchNorm2d(4), nn.Conv2d(4, 1, 1))
    for tensor in (*net[:3].parameters(), net[2].running_mean, net[2].running_var):
        tensor[0] = 1e-41
    network = from_module(net, SIZE, name="decayed")
    if bits == 8:
        network = calibrated(network, QConfig(weight_range="safe"), SIZE)
    path = export_onnx(network, *SIZE, tmp_path / "a.onnx", ExportOptions("openvino"))
    for values in Links(onnx.load(path)).constants.values():
        assert np.all((values == 0) | (np.abs(values.astype(float)) > 1e-30))
    assert network.net[1].weight[0] > 0, "the given network isn't changed"
    assert measure_parity(network, ExportedNetwork(path), torch.rand(1, 3, *SIZE)).mean < 1e-4


def test_a_small_divisor_stays():
    module = nn.Module()
    module.register_buffer("eps", torch.tensor(1e-20))
    zero_tiny_values_(module)
    assert module.eps > 0
