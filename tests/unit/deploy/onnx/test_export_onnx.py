import numpy as np
import onnx
import pytest
import torch
from networks import PerFrame, random_network
from torch import nn

from ptq4vm.deploy import ExportedNetwork, ExportOptions, export_onnx
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import quantize_network
from ptq4vm.quantizers import QConfig


def assert_parity(network, path, height, width, frames=5):
    """Compare PyTorch and ONNX Runtime over a clip, each with its own state fed back."""
    src = torch.rand(1, frames, 3, height, width)
    output = ExportedNetwork(path, "onnxruntime", threads=1).unroll(src)
    expected = network.unroll(src)
    torch.testing.assert_close(output, expected, atol=1e-4, rtol=0)
    assert float(expected.pha.std()) > 1e-3, "alpha is not constant"


@pytest.mark.parametrize("settings", [
    {"downsample_ratio": 1.0}, {"downsample_ratio": 0.5},
    {"downsample_ratio": 0.5, "refiner": "fast_guided_filter"},
])  # fmt: skip
@pytest.mark.parametrize("size", [(64, 96), (77, 101)])
@pytest.mark.slow
def test_five_frames_equal_pytorch(tmp_path, settings, size):
    network = random_network(**settings)
    path = export_onnx(network, *size, tmp_path / "new" / "float.onnx")
    assert_parity(network, path, *size)
    graph = onnx.load(path).graph
    assert [node.name for node in graph.input] == ["src", "r1i", "r2i", "r3i", "r4i"]
    assert [node.name for node in graph.output] == ["fgr", "pha", "r1o", "r2o", "r3o", "r4o"]
    shapes = []
    for value in graph.input:
        sides = value.type.tensor_type.shape.dim
        shapes.append([side.dim_value for side in sides])
    assert shapes[0] == [1, 3, *size]
    assert all(np.prod(shape) > 0 for shape in shapes), "static"
    assert "BatchNormalization" not in {node.op_type for node in graph.node}
    assert [entry.name for entry in path.parent.iterdir()] == ["float.onnx"]
    has_norm = any(isinstance(module, nn.BatchNorm2d) for module in network.modules())
    assert has_norm, "the network itself is not changed"


@pytest.mark.parametrize("ratio", [1.0, 0.5])
@pytest.mark.slow
def test_open_size_takes_other_frames(tmp_path, ratio):
    network = random_network(downsample_ratio=ratio)
    path = export_onnx(network, 64, 96, tmp_path / "float.onnx", ExportOptions(dynamic_size=True))
    assert_parity(network, path, 77, 101, frames=2)
    graph = onnx.load(path).graph
    shapes = {}
    for value in (*graph.input, *graph.output):
        sides = value.type.tensor_type.shape.dim
        shapes[value.name] = [side.dim_param or side.dim_value for side in sides]
    assert shapes["src"] == shapes["fgr"] == [1, 3, "height", "width"]
    assert shapes["pha"] == [1, 1, "height", "width"]
    for number, channels in enumerate((16, 20, 40, 64), 1):
        expected = [1, channels, f"r{number}_height", f"r{number}_width"]
        assert shapes[f"r{number}i"] == shapes[f"r{number}o"] == expected


def test_network_without_a_state(tmp_path):
    network = PerFrame().requires_grad_(False)
    path = export_onnx(network, 24, 40, tmp_path / "float.onnx", ExportOptions(opset=18))
    assert_parity(network, path, 24, 40)
    model = onnx.load(path)
    assert [node.name for node in model.graph.input] == ["src"]
    assert model.opset_import[0].version == 18


@pytest.mark.parametrize(("options", "message"), [
    ({"target": "tpu"}, "onnxruntime, .*'tpu'"),
    ({"opset": 9}, "opset from 13 to 20, .*9"),
    ({"opset": 17, "pack": True}, "no opset with pack.*17"),
    ({"target": "executorch", "opset": 17}, "executorch .*opset"),
    ({"target": "tensorrt", "pack": True}, "tensorrt .*pack"),
    ({"target": "qonnx", "pack": True}, "qonnx .*pack"),
    ({"target": "qonnx", "simulate": True}, "qonnx .*simulate"),
    ({"target": "qonnx", "state_bits": 8}, "qonnx .*state_bits"),
    ({"state_bits": 16}, "16, not 8 or 32, for state_bits"),
    ({"frame_bits": 16}, "16, not 8 or 32, for frame_bits"),
    ({"batch": 0}, "batch of 1 to"),
    ({"layout": "zoom"}, "'zoom', not 'ptq4vm', 'rvm' or 'obs'"),
    ({"layout": "obs", "outputs": "alpha"}, "obs .*outputs both"),
    ({"layout": "rvm", "state_bits": 8}, "rvm .*state_bits 32"),
    ({"layout": "obs", "target": "openvino"}, "obs .*target onnxruntime"),
    ({"layout": "obs", "frame_bits": 8}, "obs .*frame_bits 32"),
])  # fmt: skip
def test_options_that_exclude_each_other_are_refused(options, message):
    with pytest.raises(PTQ4VMError, match=message):
        ExportOptions(**options)


@pytest.mark.slow
def test_refusals_leave_nothing(tmp_path):
    valid = random_network()
    uncalibrated = quantize_network(valid, QConfig())
    inexpressible = PerFrame()
    inexpressible.matte = lambda src: (torch.special.bessel_j0(src), src[:, :1])
    (tmp_path / "file").touch()
    for network, height, path, message in (
        (valid, 0, "q.onnx", "0 x 96"),
        (valid, 64, "file/q.onnx", "Can't write"),
        (uncalibrated, 64, "q.onnx", "activation ranges"),
        (inexpressible, 64, "q.onnx", "ONNX opset"),
    ):
        with pytest.raises(PTQ4VMError, match=message):
            export_onnx(network, height, 96, tmp_path / path)
    assert [entry.name for entry in tmp_path.iterdir()] == ["file"]
