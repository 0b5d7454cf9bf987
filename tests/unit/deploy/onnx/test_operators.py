"""Tests of exported networks with windows, deformable convolutions and layers called twice."""

import onnx
import pytest
import torch
from windows import WindowMatting

from ptq4vm.deploy import ExportedNetwork, ExportOptions, export, export_onnx
from ptq4vm.graph import float_multiplications, quantize_network, quantized_layers
from ptq4vm.models import from_module
from ptq4vm.quantizers import QConfig, activation_quantizers, observing
from ptq4vm.settings.targets import find_target

pytestmark = pytest.mark.slow
SIZE = (40, 56)


@pytest.fixture(scope="module")
def network():
    torch.manual_seed(0)
    return from_module(WindowMatting(32).eval(), SIZE, name="windows", own_size=True)


def quantized(network, target, bits="W8A8"):
    qconfig = find_target(target).fit(QConfig(bits, range_method="minmax"))
    quantized_network = quantize_network(network, qconfig)
    with observing(activation_quantizers(quantized_network)):
        quantized_network.unroll(torch.rand(2, 2, 3, *SIZE))
    for layer in quantized_layers(quantized_network).values():
        layer.fix_()
    return quantized_network


def opset(path):
    return onnx.load(path).opset_import[0].version


@pytest.mark.parametrize("target", ["openvino", "onnxruntime"])
@torch.no_grad()
@pytest.mark.slow
def test_one_file_for_all_frame_sizes(network, target, tmp_path):
    options = ExportOptions(target=target, dynamic_size=True)
    exported = ExportedNetwork(export_onnx(network, 64, 64, tmp_path / "float.onnx", options))
    assert opset(exported.path) == 19
    for size in ((64, 64), (24, 30), (96, 120)):
        src = torch.rand(1, 3, *size)
        pha = network.forward_frame(src, ()).pha
        torch.testing.assert_close(exported.forward_frame(src, ()).pha, pha, rtol=0, atol=1e-5)


class Written(torch.nn.Module):
    """Network that writes to parts of its own maps."""

    def __init__(self):
        super().__init__()
        self.first = torch.nn.Conv2d(3, 8, 3, padding=1)
        self.linear = torch.nn.Linear(8, 8)
        self.last = torch.nn.Conv2d(8, 1, 1)

    def forward(self, src):
        x = self.first(src)
        y = torch.zeros_like(x)
        y[:, :4] = x[:, 4:]
        y[:, 4:, 1:] = x[:, :4, :-1]
        y[:, 0] = 0.5
        is_positive = (y > 0).to(x.dtype)
        y[:, :, :, 2:-1] *= 0.5
        z = self.linear(y.permute(0, 2, 3, 1)).permute(0, 3, 1, 2)
        return self.last(z * is_positive).sigmoid()


@torch.no_grad()
@pytest.mark.slow
def test_writes_to_parts_of_a_map(tmp_path):
    network = from_module(Written().eval(), SIZE, name="written")
    options = ExportOptions(target="onnxruntime", dynamic_size=True)
    exported = ExportedNetwork(export_onnx(network, *SIZE, tmp_path / "written.onnx", options))
    src = torch.rand(1, 3, 32, 48)
    pha = network.forward_frame(src, ()).pha
    torch.testing.assert_close(exported.forward_frame(src, ()).pha, pha, rtol=0, atol=1e-5)


def test_weights_of_a_layer_that_is_called_twice_are_stored_once(network, tmp_path):
    path = export_onnx(network, 64, 64, tmp_path / "float.onnx")
    shapes = [tuple(tensor.dims) for tensor in onnx.load(path).graph.initializer]
    assert shapes.count((32, 96)) == 1
    assert shapes.count((32, 3, 4, 4)) == 1


@pytest.mark.parametrize(("bits", "pack"), [("W8A8", False), ("W4A8", True)])
@pytest.mark.slow
def test_what_stays_in_float_is_named(network, bits, pack, tmp_path):
    quantized_network = quantized(network, "openvino", bits)
    shares = float_multiplications(quantized_network, 64, 64)
    assert shares.keys() == {"deformable convolutions", "attention"}
    options = ExportOptions(target="openvino", pack=pack)
    exported = export(quantized_network, 64, 64, tmp_path / "quantized.onnx", options)
    assert f"deformable convolutions ({shares['deformable convolutions']:.1%}" in exported.storage
    assert exported.parity.mean < 1e-4


def test_shares_of_multiplications():
    net = torch.nn.Sequential(torch.nn.Conv2d(3, 4, 1), torch.nn.ConvTranspose2d(4, 1, 1))
    network = from_module(net, SIZE, name="transposed")
    assert float_multiplications(network, 8, 8) == {"convolutions": 1.0}
    with pytest.warns(UserWarning, match="ConvTranspose2d"):
        partly_quantized = quantize_network(network, QConfig())
    assert float_multiplications(partly_quantized, 8, 8) == {"convolutions": 4 / 16}


def test_a_network_of_one_size_has_no_open_sizes(tmp_path):
    class Fixed(torch.nn.Conv2d):
        def forward(self, src):
            return (super().forward(src) + torch.ones(1, 1, *SIZE)).sigmoid()

    network = from_module(Fixed(3, 1, 1), SIZE, name="fixed")
    path = export_onnx(network, *SIZE, tmp_path / "fixed.onnx", ExportOptions(dynamic_size=True))
    sides = onnx.load(path).graph.input[0].type.tensor_type.shape.dim
    assert [side.dim_value for side in sides] == [1, 3, *SIZE]
    output = ExportedNetwork(path).forward_frame(torch.rand(1, 3, *SIZE), ())
    assert output.pha.shape[2:] == SIZE
