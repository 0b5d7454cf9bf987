"""Tests of the formats for compilers, QONNX and AIMET encodings, in their own packages."""

import json

import numpy as np
import onnx
import pytest
import torch
from networks import SIZE, Small, calibrated, calibrated_network, graph_of, open_session
from other_programs import import_aimet
from torch import nn

from ptq4vm.deploy import ExportedNetwork, ExportOptions, export, measure_parity
from ptq4vm.deploy.onnx.compilers import QuantNodeLayer, define_quant, take_encodings
from ptq4vm.deploy.passes.simplify import unshare_constants
from ptq4vm.errors import PTQ4VMError
from ptq4vm.quantizers import QConfig, QuantizedConv2d, QuantizedLinear, QuantSpec, observing

pytestmark = pytest.mark.filterwarnings(
    "ignore::UserWarning"
)  # shapes that qonnx doesn't infer, tracing
WEIGHTS = [QuantSpec(4, "affine", "per_channel"), QuantSpec(8, "symmetric", "per_channel")]


class Layers(nn.Module):
    """Layers whose inputs are also read unrounded, on another grid, or by nobody else."""

    def __init__(self, weight, activation, depthwise):
        super().__init__()
        torch.manual_seed(0)
        self.first = QuantizedConv2d(nn.Conv2d(4, 6, 3, padding=1), weight, activation)
        scale = torch.tensor([1, 0.5, 0.25, 2])[:, None, None]
        self.first.scale_input_(scale, 0.3 * torch.randn(4, 1, 1))
        self.depthwise = QuantizedConv2d(
            nn.Conv2d(6, 6, 3, padding=1, groups=6), weight, depthwise, activation=nn.ReLU(),
            quantize_output=depthwise.granularity == "per_tensor",
        )  # fmt: skip
        self.pointwise = QuantizedConv2d(nn.Conv2d(6, 6, 1), weight, QuantSpec(8))
        self.linear = QuantizedLinear(nn.Linear(6, 3), weight, activation)

    def forward(self, x):
        x = self.first(x)
        x = x + self.depthwise(x) + self.pointwise(x)
        return self.linear(x.permute(0, 2, 3, 1))


def exported_layers(weight, activation, depthwise, path):
    """Return calibrated layers, an input, and their graph with Quant nodes."""
    layers = Layers(weight, activation, depthwise).requires_grad_(False)
    x = torch.randn(1, 4, 9, 11)
    parts = list(layers.children())
    with observing([quantizer for part in parts for quantizer in part.activation_quantizers]):
        layers(x / 2)  # so that some values exceed the range
    for part in parts:
        part.fix_()
    with torch.inference_mode():
        expected = layers(x).numpy()
    for name, part in list(layers.named_children()):
        layers.set_submodule(name, QuantNodeLayer(part))
    torch.onnx.export(
        layers, (x,), str(path), opset_version=17, dynamo=False, input_names=["x"],
        output_names=["y"],
    )  # fmt: skip
    model = onnx.load(path)
    unshare_constants(model)
    return model, x.numpy(), expected


def run(model, x):
    return open_session(model.SerializeToString(), optimized=False).run(None, {"x": x})[0]


@pytest.mark.parametrize("weight", WEIGHTS)
@pytest.mark.parametrize("activation", [QuantSpec(4), QuantSpec(8, "symmetric")])
def test_qonnx_computes_what_the_layers_computed(tmp_path, weight, activation):
    """The qonnx package is the reference for Quant and its definition inside the graph."""
    wrapper = pytest.importorskip("qonnx.core.modelwrapper", reason="needs the extra compilers")
    execution = pytest.importorskip("qonnx.core.onnx_exec")
    shapes = pytest.importorskip("qonnx.transformation.infer_shapes")
    depthwise = QuantSpec(4, granularity="per_channel")
    model, x, expected = exported_layers(weight, activation, depthwise, tmp_path / "q.onnx")
    wrapped = wrapper.ModelWrapper(model, make_deepcopy=True).transform(shapes.InferShapes())
    output = execution.execute_onnx(wrapped, {"x": x})["y"]
    np.testing.assert_allclose(output, expected, atol=1e-5)
    define_quant(model)
    np.testing.assert_allclose(run(model, x), expected, atol=1e-5)


@pytest.mark.parametrize("weight", WEIGHTS)
@pytest.mark.parametrize("activation", [QuantSpec(4), QuantSpec(8, "symmetric")])
def test_aimet_applies_the_encodings(tmp_path, weight, activation):
    quantsim = import_aimet()
    model, x, expected = exported_layers(weight, activation, activation, tmp_path / "a.onnx")
    encodings = take_encodings(model)
    assert {node.domain for node in model.graph.node} == {""}
    applied = quantsim.encodings_to_onnx_qdq(model, encodings, force_activation_as=None)
    np.testing.assert_allclose(run(applied, x), expected, atol=1e-5)


@pytest.mark.parametrize(("target", "settings"), [
    ("qonnx", {"depthwise_granularity": "per_channel", "weight_grid": "affine"}),
    ("qonnx", {"placement": "paper"}),
    ("aimet", {"placement": "full"}),
])  # fmt: skip
@pytest.mark.slow
def test_frames_of_four_bits_equal_pytorch(tmp_path, target, settings):
    network = calibrated_network("W4A4", {"downsample_ratio": 0.5}, **settings)
    exported = graph_of(network, tmp_path, target=target)
    assert measure_parity(network, exported, torch.rand(2, 3, *SIZE)).mean < 1e-4


def test_export_writes_a_float_graph_and_its_encodings(tmp_path):
    network = calibrated(Small(), QConfig("W4A4", weight_grid="affine"), SIZE)
    exported = export(network, *SIZE, tmp_path / "a.onnx", ExportOptions("aimet"))
    assert exported.storage == "W4A4 for a compiler that reads AIMET; onnxruntime simulates it"
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        ".ptq4vm.sha256",
        "a.encodings",
        "a.onnx",
    ]
    encodings = json.loads((tmp_path / "a.encodings").read_text())
    assert encodings["version"] == "1.0.0"
    tensors = {tensor.name: tensor for tensor in onnx.load(exported.path).graph.initializer}
    layer = network.second
    (encoding,) = [entry for entry in encodings["param_encodings"] if "second" in entry["name"]]
    assert encoding["bw"] == 4
    weight = onnx.numpy_helper.to_array(tensors[encoding["name"]])
    scale = np.reshape(encoding["scale"], (-1, 1, 1, 1))
    offset = np.reshape(encoding["offset"], (-1, 1, 1, 1))
    codes = weight / scale - offset
    np.testing.assert_allclose(codes, layer.weight_quantizer.codes(layer.weight), atol=1e-4)
    with pytest.raises(PTQ4VMError, match=r"a\.encodings.*--target qonnx"):
        ExportedNetwork(exported.path)


def test_what_a_format_cannot_express_is_refused(tmp_path):
    network = calibrated_network("W4A4", depthwise_granularity="per_channel")
    with pytest.raises(PTQ4VMError, match="a grid for each input channel"):
        export(network, *SIZE, tmp_path / "a.onnx", ExportOptions("aimet"))
    with pytest.raises(PTQ4VMError, match=r"a\.onnx"):
        export(network, *SIZE, tmp_path / "a.encodings", ExportOptions("aimet"))
    assert not list(tmp_path.iterdir())
