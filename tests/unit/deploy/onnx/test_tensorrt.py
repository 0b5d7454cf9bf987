"""Tests of graphs for TensorRT against the types that NVIDIA's documentation allows."""

import onnx
import onnxruntime
import pytest
import torch
from networks import Small, calibrated, graph_of
from onnx import TensorProto
from windows import Deformable

from ptq4vm.deploy import ExportOptions, export_onnx, measure_parity
from ptq4vm.deploy.onnx.tensorrt import MISSING_OPERATORS
from ptq4vm.deploy.passes import simplify
from ptq4vm.errors import PTQ4VMError
from ptq4vm.models import from_module
from ptq4vm.quantizers import QConfig
from ptq4vm.settings.targets import find_target

SIZE = (16, 24)


def small(bits, placement):
    qconfig = find_target("tensorrt").fit(QConfig(bits, placement=placement))
    return calibrated(Small(), qconfig, SIZE)


@pytest.mark.parametrize("bits", ["W8A8", "W4A8"])
@pytest.mark.parametrize("placement", ["deploy", "full"])
def test_a_graph_has_only_types_that_tensorrt_reads(tmp_path, bits, placement):
    network = small(bits, placement)
    exported = graph_of(network, tmp_path, size=SIZE, target="tensorrt", frame_bits=8)
    model = onnx.shape_inference.infer_shapes(onnx.load(exported.path))
    graph = model.graph
    types = {tensor.name: tensor.data_type for tensor in graph.initializer}
    for value in (*graph.input, *graph.value_info, *graph.output):
        types[value.name] = value.type.tensor_type.elem_type
    for node in graph.node:
        if node.op_type == "DequantizeLinear":
            assert types[node.input[0]] == TensorProto.INT8
        if TensorProto.UINT8 in [types[name] for name in (*node.input, *node.output)]:
            assert node.op_type == "Cast"
            assert TensorProto.FLOAT in (types[node.input[0]], types[node.output[0]])
    links = simplify.Links(model)
    convolutions = simplify.nodes_of(model, "Conv")
    assert len(convolutions) == 3
    for convolution in convolutions:
        source = links.made_by[convolution.input[0]]
        weight = links.made_by[convolution.input[1]]
        assert links.made_by[source.input[0]].op_type == "QuantizeLinear"
        assert onnx.helper.get_node_attr_value(weight, "axis") == 0, "one for each output channel"
        assert links.constants[source.input[1]].ndim == 0, "one scale for the tensor"
        assert not links.constants[source.input[2]].any(), "symmetric"
        assert not links.constants[weight.input[2]].any(), "symmetric"
    assert measure_parity(network, exported, torch.rand(2, 3, *SIZE)).mean < 2.5e-3


@pytest.mark.parametrize("target", ["onnxruntime", "openvino", "tensorrt"])
def test_everything_in_a_graph_is_read(tmp_path, target, capfd):
    network = small("W8A8", "full")
    path = export_onnx(network, *SIZE, tmp_path / "q.onnx", ExportOptions(target))
    onnxruntime.InferenceSession(path, providers=["CPUExecutionProvider"])
    assert "not used by any node" not in "".join(capfd.readouterr())


def test_the_layout_of_rvm_and_zero_points_are_refused(tmp_path):
    with pytest.raises(PTQ4VMError, match="--layout"):
        ExportOptions("tensorrt", layout="rvm")
    network = calibrated(Small(), find_target("openvino").fit(QConfig()), SIZE)
    with pytest.raises(PTQ4VMError, match=r"zero point.*--target tensorrt"):
        export_onnx(network, *SIZE, tmp_path / "q.onnx", ExportOptions("tensorrt", simulate=True))


@pytest.mark.slow
def test_a_deformable_convolution_is_refused(tmp_path):
    layers = torch.nn.Conv2d(3, 16, 1), Deformable(16), torch.nn.Conv2d(8, 1, 1)
    network = from_module(torch.nn.Sequential(*layers), SIZE, outputs=torch.sigmoid, name="bent")
    with pytest.raises(PTQ4VMError, match="DeformConv"):
        export_onnx(network, *SIZE, tmp_path / "q.onnx", ExportOptions("tensorrt"))
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_the_parser_lacks_the_operators_that_are_refused():
    trt = pytest.importorskip("tensorrt_rtx", reason="needs the extra compilers")
    logger = trt.Logger(trt.Logger.INTERNAL_ERROR)
    builder = trt.Builder(logger)
    network = builder.create_network(0)
    parser = trt.OnnxParser(network, logger)
    assert not any(map(parser.supports_operator, MISSING_OPERATORS))
