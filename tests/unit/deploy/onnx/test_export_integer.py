"""Tests of exported integer graphs against PyTorch, ONNX Runtime and the targets' constraints."""

import numpy as np
import onnx
import pytest
import torch
from networks import (
    SIZE,
    PerFrame,
    Small,
    calibrated,
    calibrated_network,
    export_every_size,
    graph_of,
    observe,
    open_session,
    random_network,
)
from onnx import TensorProto, numpy_helper
from torch import nn

from ptq4vm.deploy import ExportedNetwork, ExportOptions, export_onnx, measure_parity
from ptq4vm.deploy.layers.qdq import IntegerLayer
from ptq4vm.deploy.passes import simplify
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import network_facts, quantize_network, quantized_layers
from ptq4vm.quantizers import QConfig, QuantizedConv2d, QuantizedLinear, QuantSpec, observing

RECTIFIED = {"quantize_output": True, "activation": nn.ReLU()}
SPLIT_LAYERS = 3  # of RVM, which are exported for OpenVINO as two convolutions each


def initializers(model):
    return {tensor.name: tensor for tensor in model.graph.initializer}


def weights(model):
    """Return the nodes that dequantize what is stored."""
    stored = initializers(model)
    nodes = simplify.nodes_of(model, "DequantizeLinear")
    return [node for node in nodes if node.input[0] in stored]


@pytest.mark.parametrize("weight", [
    QuantSpec(8, "symmetric", "per_channel"), QuantSpec(4, "symmetric", "per_channel"),
    QuantSpec(7, "affine", "per_channel"), QuantSpec(4, "affine", "per_channel"),
])  # fmt: skip
@pytest.mark.parametrize("activation", [
    QuantSpec(8), QuantSpec(4), QuantSpec(8, "symmetric"), QuantSpec(4, granularity="per_channel")
])  # fmt: skip
def test_integers_compute_what_the_layer_computed(tmp_path, weight, activation):
    torch.manual_seed(0)
    conv = nn.Conv2d(6, 6, 3, stride=2, padding=2, dilation=2, groups=6)
    conv.weight.data[0].abs_()  # all codes of an affine grid are positive here
    layer = QuantizedConv2d(conv, weight, activation).requires_grad_(False)
    assert_exported_computes_the_same(layer, torch.randn(1, 6, 12, 15), tmp_path / "conv.onnx")


@pytest.mark.parametrize("options", [{}, RECTIFIED])
@pytest.mark.parametrize("shift", [0.0, 0.7])
def test_integers_compute_what_a_layer_with_scaled_input_computed(tmp_path, options, shift):
    torch.manual_seed(0)
    spec = QuantSpec(8, "symmetric", "per_channel")
    layer = QuantizedConv2d(nn.Conv2d(6, 4, 3, padding=(1, 0)), spec, QuantSpec(8), **options)
    scale = torch.tensor([1, 0.5, 0.25, 0.125, 1, 0.5])[:, None, None]
    layer.scale_input_(scale, shift * torch.randn(6, 1, 1))
    x = torch.randn(1, 6, 12, 15) * layer.input_scale
    assert_exported_computes_the_same(layer.requires_grad_(False), x, tmp_path / "conv.onnx")


@pytest.mark.parametrize("weight_bits", [8, 4])
@pytest.mark.parametrize("shape", [(1, 6), (1, 20, 6), (1, 4, 5, 6)])
@pytest.mark.parametrize("options", [{}, RECTIFIED])
def test_integers_compute_what_the_linear_layer_computed(tmp_path, weight_bits, shape, options):
    torch.manual_seed(0)
    spec = QuantSpec(weight_bits, "symmetric", "per_channel")
    layer = QuantizedLinear(nn.Linear(6, 4), spec, QuantSpec(8), **options).requires_grad_(False)
    assert_exported_computes_the_same(layer, torch.randn(shape), tmp_path / "linear.onnx")
    stored = onnx.load(tmp_path / "linear.onnx").graph.initializer
    matrices = [tensor for tensor in stored if len(tensor.dims) == 2]
    assert [matrix.data_type for matrix in matrices] == [TensorProto.INT8]


def assert_exported_computes_the_same(layer, x, path):
    with observing(layer.activation_quantizers):
        layer(x / 2)  # so that some values exceed the range
    layer.fix_()
    integer_layer = IntegerLayer(layer)
    with torch.no_grad():
        expected = layer(x)
        torch.testing.assert_close(integer_layer(x), expected, rtol=0, atol=1e-6)
    torch.onnx.export(integer_layer, (x,), str(path), opset_version=17, dynamo=False, verbose=False)
    session = open_session(path, optimized=False)
    (output,) = session.run(None, {session.get_inputs()[0].name: x.numpy()})
    np.testing.assert_allclose(output, expected.numpy(), rtol=0, atol=1e-5)


@pytest.mark.parametrize("bits", [8, 4])
def test_sums_and_bias_are_those_of_integer_kernels(bits):
    torch.manual_seed(0)
    conv = nn.Conv2d(6, 4, 3, padding=1)
    with torch.no_grad():
        conv.weight[1] = 0.0  # a channel of zero weights
    weight = QuantSpec(bits, "symmetric", "per_channel")
    layer = QuantizedConv2d(conv, weight, QuantSpec(8), quantize_output=True).requires_grad_(False)
    x = torch.randn(1, 6, 12, 15)
    with observing(layer.activation_quantizers):
        layer(x)
    layer.fix_()
    float_output = layer(x)  # with gradients: float accumulation
    with torch.no_grad():
        integer_output = layer(x)

    integer_layer = IntegerLayer(layer)
    weight_codes = integer_layer.codes.numpy().astype(np.int64)
    bias = integer_layer.bias.numpy().astype(np.int64).reshape(1, -1, 1, 1)
    bias_scale = integer_layer.bias_scale.numpy().astype(np.float64).reshape(1, -1, 1, 1)

    input_scale = integer_layer.input_grid.scale.numpy()
    input_zero = int(integer_layer.input_grid.zero_point)
    codes = np.rint(x.numpy() / input_scale) + input_zero
    codes = np.clip(codes, 0, 255).astype(np.int64) - input_zero
    padded = np.pad(codes, ((0, 0), (0, 0), (1, 1), (1, 1)))
    windows = np.lib.stride_tricks.sliding_window_view(padded, (3, 3), (2, 3))
    sums = np.einsum("bchwij,ocij->bohw", windows, weight_codes) + bias

    output_scale = float(integer_layer.output_grid.scale)
    output_zero = int(integer_layer.output_grid.zero_point)
    codes = np.rint(sums * bias_scale / output_scale) + output_zero
    expected = (np.clip(codes, 0, 255) - output_zero) * output_scale
    np.testing.assert_allclose(integer_output.numpy(), expected, rtol=0, atol=1e-5)
    # Rounding the bias changes few values, by one code.
    assert (integer_output - float_output).abs().max() <= 1.01 * output_scale


@pytest.mark.parametrize(("bits", "options"), [
    ("W8A8", {}), ("W4A8", {"pack": True}), ("W4A4", {"simulate": True}),
    ("W8A8", {"dynamic_size": True}),
])  # fmt: skip
@pytest.mark.slow
def test_frames_equal_pytorch(tmp_path, bits, options):
    half = {"downsample_ratio": 0.5}
    network = calibrated_network(bits, half, depthwise_granularity="per_channel")
    path = graph_of(network, tmp_path, **options).path
    for runtime in ("onnxruntime", "openvino"):
        exported = ExportedNetwork(path, runtime, threads=1)
        parity = measure_parity(network, exported, torch.rand(4, 3, *SIZE))
        assert parity.mean < 2e-3
        assert parity.frames == 4
    if "pack" not in options:
        assert exported.layers["int8"] == len(quantized_layers(network)) + SPLIT_LAYERS


@pytest.mark.parametrize("dynamic_size", [False, True])
@pytest.mark.slow
def test_states_of_8_bits(tmp_path, dynamic_size):
    network = calibrated_network()
    path = graph_of(network, tmp_path, state_bits=8, dynamic_size=dynamic_size).path
    src = torch.rand(4, 3, *SIZE)
    frame = src[:1]
    expected_state = network.forward_frame(frame, network.initial_state(frame)).state
    for runtime in ("onnxruntime", "openvino"):
        exported = ExportedNetwork(path, runtime, threads=1)
        scale = exported.state_scale
        state = exported.forward_frame(frame, exported.initial_state(frame)).state
        for codes, values in zip(state, expected_state, strict=True):
            assert codes.dtype == torch.int8
            torch.testing.assert_close(codes * scale, values, rtol=0, atol=1.01 * scale)
        assert measure_parity(network, exported, src).mean < 2e-3


def test_states_without_a_bound_stay_float(tmp_path, monkeypatch):
    monkeypatch.setattr("ptq4vm.models.RobustVideoMatting.state_bound", None)
    with pytest.raises(PTQ4VMError, match="state_bound"):
        export_onnx(calibrated_network(), *SIZE, tmp_path / "q.onnx", ExportOptions(state_bits=8))


@pytest.mark.slow
def test_only_integers_and_their_scales_are_left(tmp_path):
    network = calibrated_network()
    model = onnx.load(export_onnx(network, *SIZE, tmp_path / "q.onnx"))
    kinds = {node.op_type for node in model.graph.node}
    assert kinds >= {"QuantizeLinear", "DequantizeLinear", "Conv"}
    tensors = initializers(model)
    for word in ("log_scale", "shift", "rounding", "offset"):
        assert not [name for name in tensors if word in name]
    for name, layer in quantized_layers(network).items():
        halves = [key for key in tensors if key.startswith(f"network.{name}.codes")]
        codes = np.concatenate([numpy_helper.to_array(tensors[key]) for key in sorted(halves)])
        assert codes.dtype == np.int8
        scale = layer.weight_quantizer.scale.numpy()
        np.testing.assert_allclose(codes * scale, layer.weight.numpy(), rtol=0, atol=1e-6)
    floats = [tensor for tensor in tensors.values() if tensor.data_type == TensorProto.FLOAT]
    largest = max(np.prod(tensor.dims) for tensor in floats if tensor.dims)
    assert largest <= 960, "one value per channel, no weights"


@pytest.mark.parametrize("weight_grid", ["symmetric", "affine"])
@pytest.mark.slow
def test_packed_weights_are_the_same_in_half_the_room(tmp_path, weight_grid, monkeypatch):
    monkeypatch.setattr("ptq4vm.deploy.onnx.export.pack_in_bytes", lambda model: None)
    monkeypatch.setattr("ptq4vm.deploy.passes.fewer_copies.split_convolutions", lambda model: None)
    network = calibrated_network("W4A8", weight_grid=weight_grid)
    wide = graph_of(network, tmp_path, "onnxruntime", pack=False)
    packed = graph_of(network, tmp_path, "onnxruntime", pack=True)
    assert packed.path.stat().st_size < 0.62 * wide.path.stat().st_size
    model = onnx.load(packed.path)
    assert model.opset_import[0].version == 21
    packed_tensors = initializers(model)
    wide_tensors = initializers(onnx.load(wide.path))
    kind = TensorProto.INT4 if weight_grid == "symmetric" else TensorProto.UINT4
    four_bits = [node for node in weights(model) if packed_tensors[node.input[0]].data_type == kind]
    assert len(four_bits) == len(quantized_layers(network)) - 2, "first and last layer have 8 bits"
    for node in four_bits:
        name, _, zero_point_name = node.input
        codes = numpy_helper.to_array(packed_tensors[name]).astype(np.int8)
        zero_point = numpy_helper.to_array(packed_tensors[zero_point_name]).astype(np.int8)
        zero_point = zero_point.reshape(-1, *(1,) * (codes.ndim - 1))
        expected_codes = numpy_helper.to_array(wide_tensors[name])
        np.testing.assert_array_equal(codes - zero_point, expected_codes)
    assert measure_parity(network, packed, torch.rand(2, 3, *SIZE)).mean < 2e-3


@pytest.mark.parametrize(("codes", "kind"), [
    ([[-8, 7], [0, 1]], TensorProto.INT4),
    ([[-15, 0], [0, 15]], TensorProto.UINT4),
    ([[-15, 1], [0, 1]], TensorProto.INT8),
    ([[-83, 89], [0, 1]], TensorProto.INT8),
    ([[-128, 127], [-128, 0]], TensorProto.INT8),
])  # fmt: skip
def test_weights_are_packed_where_their_codes_fit(codes, kind):
    model = onnx.parser.parse_model("""
<ir_version: 8, opset_import: ["": 20]>
weights () => (float[2, 2] y) <float[2] scale = {1, 1}, int8[2] zero = {0, 0}>
{ y = DequantizeLinear <axis = 0> (w, scale, zero) }
""")
    model.graph.initializer.append(numpy_helper.from_array(np.array(codes, np.int8), "w"))
    simplify.pack_four_bits(model)
    tensors = initializers(model)
    assert tensors["w"].data_type == kind
    packed_codes = numpy_helper.to_array(tensors["w"]).astype(int)
    zero_point = numpy_helper.to_array(tensors[model.graph.node[0].input[2]]).astype(int)
    np.testing.assert_array_equal(packed_codes - zero_point[:, None], codes)


@pytest.mark.parametrize(("target", "settings", "message"), [
    ("openvino", {"bits": "W4A4"}, "activations of 4 bits.*--simulate"),
    ("tensorrt", {"depthwise_granularity": "per_channel", "activation_grid": "symmetric"},
     "a grid for each input channel"),
    ("onnxruntime", {}, "ONNX Runtime .*ranges.*--model.target onnxruntime"),
    ("tensorrt", {}, "an affine grid.*--target tensorrt"),
    ("openvino", {"placement": "paper"}, "placement is paper.*--target openvino"),
])  # fmt: skip
@pytest.mark.slow
def test_what_a_target_does_not_execute_is_refused(tmp_path, target, settings, message):
    network = calibrated_network(**settings)
    with pytest.raises(PTQ4VMError, match=message):
        export_onnx(network, *SIZE, tmp_path / "q.onnx", ExportOptions(target=target))
    assert not list(tmp_path.iterdir())


class Joined(PerFrame):
    """A convolution of a concatenation."""

    def __init__(self):
        super().__init__(first=nn.Conv2d(3, 13, 1), second=nn.Conv2d(16, 4, 3, padding=1))

    def matte(self, src):
        matte = self.second(torch.cat([self.first(src), src], 1)).sigmoid()
        return matte[:, :3], matte[:, 3:]


def test_a_model_for_tensorrt_mattes_with_signed_codes_after_a_concatenation(tmp_path):
    # With safe weights, a CPU without VNNI would use its integer kernels too.
    qconfig = QConfig(activation_grid="symmetric", weight_range="safe")
    network = calibrated(Joined(), qconfig, SIZE)
    exported = ExportedNetwork(export_every_size(network, tmp_path / "q.onnx", "tensorrt"))
    assert measure_parity(network, exported, torch.rand(2, 3, *SIZE)).mean < 1e-4


def test_a_network_that_was_never_saved_is_described_by_its_qconfig(tmp_path):
    network = calibrated(Small(), QConfig("W4A8", layer_bits={"second": "W6A8"}), SIZE)
    assert network.qconfig.bits == "W4A8"
    facts = graph_of(network, tmp_path).facts
    assert facts.bits.startswith("W4A8 mixed")
    assert facts.placement == "deploy"
    expected = network_facts(network, *SIZE)
    assert facts == expected._replace(
        runtime="openvino", layers=facts.layers, size_mb=facts.size_mb
    )


def test_a_network_that_still_learns_is_refused_with_the_remedy(tmp_path):
    network = quantize_network(random_network(), QConfig("W8A8", range_method="minmax"))
    observe(network, torch.rand(1, 1, 3, *SIZE))
    first, *others = quantized_layers(network).values()
    for layer in others:
        layer.fix_()
    message = r"final.*fix_\(\) and absorb_affine_\(\)"
    with pytest.raises(PTQ4VMError, match=message):
        export_onnx(network, *SIZE, tmp_path / "q.onnx")
    first.fix_()
    first.start_affine(per_channel=True)
    with pytest.raises(PTQ4VMError, match=message):
        export_onnx(network, *SIZE, tmp_path / "q.onnx")
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_with_outputs_quantized_onnx_runtime_executes_integers(tmp_path):
    network = calibrated_network(placement="full")
    exported = graph_of(network, tmp_path, target="onnxruntime")
    layers = quantized_layers(network)
    rounded = sum(layer.output_quantizer is not None for layer in layers.values())
    assert exported.layers["int8"] >= rounded == 30
    model = onnx.load(exported.path)
    stored = initializers(model)
    zero_points = set()
    for node in weights(model):
        if stored[node.input[0]].data_type == TensorProto.INT8:
            zero_points.add(node.input[2])
    # Layers share no zero point, because ONNX Runtime may rewrite each.
    assert len(zero_points & stored.keys()) == len(layers)
    for graph in (exported, ExportedNetwork(exported.path, "openvino", threads=1)):
        assert measure_parity(network, graph, torch.rand(2, 3, *SIZE)).mean < 2e-3


class Tokens(PerFrame):
    """A convolution without bias, and a linear layer that reads its places as tokens."""

    def __init__(self):
        super().__init__(conv=nn.Conv2d(3, 8, 1, bias=False), linear=nn.Linear(8, 4))

    def matte(self, src):
        tokens = self.conv(src).flatten(2).transpose(1, 2)
        tokens = self.linear(tokens).sigmoid()
        mattes = tokens.transpose(1, 2).reshape(len(src), 4, *src.shape[2:])
        return mattes[:, :3], mattes[:, 3:]


def test_openvino_reads_layers_without_bias_at_any_size(tmp_path):
    qconfig = QConfig(placement="deploy", range_method="minmax", weight_range="safe")
    network = calibrated(Tokens(), qconfig, SIZE)
    exported = graph_of(network, tmp_path, dynamic_size=True)
    src = torch.rand(1, 3, *SIZE)
    alpha = exported.forward_frame(src, ()).pha
    expected_alpha = network.forward_frame(src, ()).pha
    assert (alpha - expected_alpha).abs().max() < 0.01  # 0.036 where OpenVINO removes the bias


@pytest.mark.parametrize("scaled", [False, True])
@pytest.mark.slow
def test_simplification_changes_nothing(tmp_path, monkeypatch, scaled):
    network = calibrated_network(placement="full", scaled=scaled)
    options = ExportOptions("onnxruntime")
    simple = export_onnx(network, *SIZE, tmp_path / "simple.onnx", options)
    for name in ("drop_whole_slices", "align_channels", "move_codes", "unshare_constants"):
        monkeypatch.setattr(simplify, name, lambda model: None)
    plain = export_onnx(network, *SIZE, tmp_path / "plain.onnx", options)
    simple_kinds = [node.op_type for node in onnx.load(simple).graph.node]
    plain_kinds = [node.op_type for node in onnx.load(plain).graph.node]
    assert simple_kinds.count("Slice") == plain_kinds.count("Slice") - 8 + 4, (
        "height and width of four crops that crop nothing, and one more channel for four layers"
    )
    assert simple_kinds.count("QuantizeLinear") > plain_kinds.count("QuantizeLinear")
    src = torch.rand(1, 3, *SIZE)
    feed = {"src": src.numpy()}
    for number, state in enumerate(network.initial_state(src), 1):
        feed[f"r{number}i"] = state.numpy()
    outputs = open_session(simple, optimized=False).run(None, feed)
    expected_outputs = open_session(plain, optimized=False).run(None, feed)
    for output, expected in zip(outputs, expected_outputs, strict=True):
        np.testing.assert_array_equal(output, expected)


@pytest.mark.slow
def test_integer_convolutions_read_concatenated_integers_of_aligned_channels(tmp_path):
    network = calibrated_network(placement="full", scaled=True)
    path = export_onnx(network, *SIZE, tmp_path / "q.onnx", ExportOptions(target="onnxruntime"))
    model = onnx.load(path)
    made_by = simplify.Links(model).made_by
    tensors = initializers(model)
    input_channels = []
    for convolution in simplify.nodes_of(model, "Conv"):
        source = made_by.get(convolution.input[0])
        while source is not None and source.op_type in ("DequantizeLinear", "QuantizeLinear"):
            source = made_by.get(source.input[0])
        if source is not None and source.op_type == "Concat":
            assert made_by[convolution.input[0]].input[0] == source.output[0], "it joins codes"
            weight = made_by[convolution.input[1]]
            input_channels.append(tensors[weight.input[0]].dims[1])
    assert sorted(input_channels) == [32, 32, 36, 40, 40, 60, 80, 80, 108, 128, 128, 172]
