"""Exported graphs count pixels rightly in runtimes that round all floats to 16 bits."""

import cv2
import numpy as np
import onnx
import onnxruntime
import pytest
import skimage.data
import torch
from onnx import TensorProto
from onnx.helper import make_graph, make_model, make_node, make_tensor_value_info
from torch import nn
from torch.nn import functional as F

from ptq4vm import load_model
from ptq4vm.deploy import ExportOptions, export_onnx
from ptq4vm.deploy.onnx.any_size import write_any_size
from ptq4vm.deploy.onnx.few_channels import resize
from ptq4vm.deploy.passes.channels_last import average_by_products
from ptq4vm.deploy.passes.simplify import infer_types

HALF, BRAIN = TensorProto.FLOAT16, TensorProto.BFLOAT16


def run(model, feed, outputs, precision=None):
    """Run a graph whose float inputs and results are rounded to a precision."""
    types, nodes = infer_types(model), []

    def rounded(name):
        if precision is None or types.get(name) != TensorProto.FLOAT:
            return [make_node("Identity", [f"{name}/exact"], [name])]
        there = make_node("Cast", [f"{name}/exact"], [f"{name}/16"], to=precision)
        return [there, make_node("Cast", [f"{name}/16"], [name], to=TensorProto.FLOAT)]

    copy = onnx.ModelProto()
    copy.CopyFrom(model)
    for value in copy.graph.input:
        nodes += rounded(value.name)
        value.name += "/exact"
    for node in copy.graph.node:
        names = list(node.output)
        node.output[:] = [f"{name}/exact" for name in names]
        nodes += [node, *(new for name in names for new in rounded(name))]
    results = [make_tensor_value_info(name, types[name], None) for name in outputs]
    graph = make_graph(nodes, "rounded", copy.graph.input, results, copy.graph.initializer)
    copy.graph.CopyFrom(graph)
    options = onnxruntime.SessionOptions()
    options.graph_optimization_level = onnxruntime.GraphOptimizationLevel.ORT_DISABLE_ALL
    options.intra_op_num_threads, options.log_severity_level = 1, 3
    session = onnxruntime.InferenceSession(copy.SerializeToString(), options)
    return session.run(outputs, {port.name: feed[port.name[:-6]] for port in session.get_inputs()})


class Resized(nn.Module):
    def forward(self, x, size, scale):
        return resize(x, size, scale)


@pytest.fixture(scope="module")
def resized(tmp_path_factory):
    path = tmp_path_factory.mktemp("resized") / "model.onnx"
    example = torch.zeros(1, 1, 8, 12), torch.tensor([4, 6]), torch.full((2,), 0.5)
    names = {"input_names": ["x", "size", "scale"], "output_names": ["y"]}
    axes = {"x": [2, 3], "y": [2, 3]}
    torch.onnx.export(Resized(), example, path, **names, dynamic_axes=axes, dynamo=False)
    return onnx.load(path)


@pytest.mark.filterwarnings("ignore:No names were found")
@pytest.mark.parametrize("precision", [None, HALF, BRAIN])
@pytest.mark.parametrize("size", [(720, 1280), (1082, 1918), (2561, 1441), (2160, 4096)])
def test_the_usual_ratio_picks_the_pixels_of_torch(resized, precision, size):
    ratio = 512 / max(size)
    x = torch.rand(1, 1, *size, generator=torch.Generator().manual_seed(0))  # a shift shows
    expected = F.interpolate(x, scale_factor=ratio, mode="bilinear", recompute_scale_factor=False)
    feed = {"x": x.numpy(), "size": np.array(expected.shape[2:]), "scale": np.float32([ratio] * 2)}
    (actual,) = run(resized, feed, ["y"], precision)
    np.testing.assert_allclose(actual, expected, rtol=0, atol=0.02)


@pytest.mark.parametrize("precision", [HALF, BRAIN])
def test_each_axis_may_have_a_scale_of_its_own(resized, precision):
    x = torch.rand(1, 1, 1080, 1920, generator=torch.Generator().manual_seed(0))
    scale = np.float32([320 / 1080, 512 / 1920])
    feed = {"x": x.numpy(), "size": np.array([320, 512]), "scale": scale}
    (actual,) = run(resized, feed, ["y"], precision)
    np.testing.assert_allclose(actual, F.interpolate(x, (320, 512), mode="bilinear"), atol=0.02)


def test_an_average_over_more_pixels_than_float16_counts():
    text = """<ir_version: 8, opset_import: ["": 17]>
        pool (float[1, 8, h, w] x) => (float[1, 8, 1, 1] y) { y = GlobalAveragePool (x) }"""
    model = onnx.parser.parse_model(text)
    average_by_products(model)
    x = np.random.default_rng(0).random((1, 8, 270, 480), np.float32)
    (means,) = run(model, {"x": x}, ["y"], HALF)
    np.testing.assert_allclose(means, x.mean((2, 3), keepdims=True), rtol=3e-3)


@pytest.fixture(scope="module")
def rvm_files(tmp_path_factory):
    rvm, folder = load_model("rvm_mobilenetv3"), tmp_path_factory.mktemp("rvm")
    rvm.downsample_ratio = 0.4
    for target in ("openvino", "onnxruntime"):
        write_any_size(rvm, folder / f"{target}.onnx", ExportOptions(target), "")
    export_onnx(rvm, 480, 640, folder / "rvm.onnx", ExportOptions("openvino", layout="rvm"))
    export_onnx(rvm, 64, 96, folder / "dynamic.onnx", ExportOptions("openvino", dynamic_size=True))
    return {path.stem: onnx.load(path) for path in folder.iterdir()}


def astronaut(size, ratio):
    """Return a frame with all further inputs of any form of file, and PyTorch's alpha."""
    rvm = load_model("rvm_mobilenetv3")
    rvm.downsample_ratio = ratio
    frame = cv2.resize(skimage.data.astronaut()[:384], size[::-1])
    src = torch.from_numpy(frame).permute(2, 0, 1)[None] / 255
    states = rvm.initial_state(src)
    feed = {f"r{number}i": state.numpy() for number, state in enumerate(states, 1)}
    feed |= {"src": src.numpy(), "working_size": np.array([int(side * ratio) for side in size])}
    feed |= {"working_scale": np.float32([ratio, ratio]), "downsample_ratio": np.float32([ratio])}
    with torch.no_grad():
        return feed, rvm.forward_frame(src, states).pha.numpy()


@pytest.mark.slow
@pytest.mark.parametrize("form", ["openvino", "onnxruntime", "rvm", "dynamic"])
def test_rvm_has_its_matte_in_float16(rvm_files, form):
    feed, expected = astronaut((480, 640), 0.4)
    (alpha,) = run(rvm_files[form], feed, ["pha"], HALF)
    assert expected.mean() > 0.2
    assert np.abs(alpha - expected).mean() < 1e-3


@pytest.mark.slow
@pytest.mark.parametrize(("precision", "size", "ratio", "expected"), [
    (None, (1080, 1920), 512 / 1920, [288, 512]), (None, (1079, 1918), 0.25, [269, 479]),
    (HALF, (1080, 1920), 512 / 1920, [288, 512]), (HALF, (720, 1280), 0.4, [288, 512]),
    (HALF, (2161, 3841), 1.0, [2161, 3841]), (BRAIN, (722, 1282), 1.0, [722, 1282]),
])  # fmt: skip
def test_the_layout_of_rvm_finds_the_working_size(rvm_files, precision, size, ratio, expected):
    model = rvm_files["rvm"]
    last = [node.output[0] for node in model.graph.node].index("working_size")
    inputs = [make_tensor_value_info("src", TensorProto.FLOAT, [1, 1, "h", "w"])]
    inputs.append(make_tensor_value_info("downsample_ratio", TensorProto.FLOAT, [1]))
    graph = make_graph(model.graph.node[: last + 1], "size", inputs, [], model.graph.initializer)
    start = make_model(graph, opset_imports=model.opset_import, ir_version=model.ir_version)
    feed = {"src": np.zeros((1, 1, *size), np.float32), "downsample_ratio": np.float32([ratio])}
    assert run(start, feed, ["working_size"], precision)[0].tolist() == expected


@pytest.mark.slow
@pytest.mark.parametrize("form", ["openvino", "rvm", "dynamic"])
def test_the_graph_avoids_what_openvino_gets_wrong_on_arm(rvm_files, form):
    """`make test-arm` runs the files there. This finds the known causes without an emulator."""
    model = rvm_files[form]
    types = infer_types(model)
    by_operator = {}
    for node in model.graph.node:
        by_operator.setdefault(node.op_type, []).append(node)
    divisions = [node for node in by_operator["Div"] if types[node.output[0]] == TensorProto.INT64]
    casts = [node.input[0] for node in by_operator["Cast"] if types.get(node.input[0])]
    assert divisions
    assert TensorProto.BOOL not in [types[name] for name in casts]

    feed, _ = astronaut((480, 640), 0.4)
    operands = list({name for node in divisions for name in node.input} & types.keys())
    values = dict(zip(operands, run(model, feed, operands), strict=True))
    values |= {x.name: onnx.numpy_helper.to_array(x) for x in model.graph.initializer}
    assert not any((values[node.input[0]] % values[node.input[1]]).any() for node in divisions)
    products = [name for node in by_operator["MatMul"] for name in node.input]
    shapes = [operand.shape for operand in run(model, feed, products)]
    assert all(len(shape) == 3 for shape in shapes)
    assert [shape[0] for shape in shapes[::2]] == [shape[0] for shape in shapes[1::2]]
