"""Tests of resizing by copies and products against torch's interpolation, alone and in graphs."""

import cv2
import numpy as np
import onnx
import pytest
import skimage.data
import torch
from networks import Enlarged, graph_of
from torch import nn
from torch.nn import functional as F

from ptq4vm import load_model
from ptq4vm.deploy import ExportOptions, export_onnx
from ptq4vm.deploy.onnx.any_size import write_any_size
from ptq4vm.deploy.onnx.few_channels import FewChannels, MatrixProducts, enlarge, resize
from ptq4vm.matting.runtimes import sessions
from ptq4vm.matting.runtimes.cpu import has_bfloat16
from ptq4vm.models import from_module


@pytest.mark.parametrize(("size", "to"), [
    ((27, 48), (101, 180)), ((9, 16), (24, 40)), ((7, 9), (13, 17)), ((1, 1), (5, 9)),
    ((5, 5), (5, 6)), ((100, 100), (101, 103)),
])  # fmt: skip
@pytest.mark.parametrize("align_corners", [False, True])
def test_values_are_those_of_torch(size, to, align_corners):
    x = torch.rand(2, 3, *size, generator=torch.Generator().manual_seed(0))
    expected = F.interpolate(x, to, mode="bilinear", align_corners=align_corners)
    torch.testing.assert_close(enlarge(x, *to, align_corners), expected, rtol=0, atol=1e-5)


@pytest.mark.parametrize("ratio", [0.4, 512 / 1920, 0.375, 0.9])
def test_shrunk_and_averaged_values_are_those_of_torch(ratio):
    x = torch.rand(1, 3, 101, 180, generator=torch.Generator().manual_seed(0))
    options = {"scale_factor": ratio, "mode": "bilinear", "recompute_scale_factor": False}
    even = x[:, :, 1:]

    def shrink():
        return (
            F.interpolate(x, **options),
            F.avg_pool2d(even, 2, 2, ceil_mode=True, count_include_pad=False),
            F.avg_pool2d(even, 2, 2, padding=1),
            x.mean(1, keepdim=True),
            x.mean(1, dtype=torch.float64),
        )

    expected = shrink()
    with FewChannels(fixed_size=True):
        shrunk = shrink()
    torch.testing.assert_close(shrunk, expected, rtol=0, atol=1e-4)


def test_the_products_for_onnx_runtime_give_the_values_of_torch():
    x = torch.rand(2, 3, 9, 16, generator=torch.Generator().manual_seed(0))

    def enlarged_grey():
        return F.interpolate(x.mean(1, keepdim=True), (24, 40), mode="bilinear")

    expected = enlarged_grey()
    with MatrixProducts():
        actual = enlarged_grey()
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-5)


@pytest.mark.parametrize("runtime", ["openvino", "onnxruntime"])
@pytest.mark.parametrize("options", [{}, {"dynamic_size": True}, {"batch": 2}])
@pytest.mark.slow
def test_graphs_for_openvino_enlarge_few_channels_by_products(tmp_path, runtime, options):
    network = Enlarged().eval().requires_grad_(False)
    exported = graph_of(network, tmp_path, runtime, (36, 52), target="openvino", **options)
    kinds = [node.op_type for node in onnx.load(exported.path).graph.node]
    assert kinds.count("MatMul") == 4
    assert "Resize" not in kinds
    sizes = [(36, 52)]
    if options.get("dynamic_size"):
        sizes.append((77, 41))
    for size in sizes:
        src = torch.rand(options.get("batch", 1), 3, *size)
        output = exported.forward_frame(src, ())
        expected = network.forward_frame(src, ())
        torch.testing.assert_close(output.fgr, expected.fgr, rtol=0, atol=1e-5)
        torch.testing.assert_close(output.pha, expected.pha, rtol=0, atol=1e-5)


class Plain(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(3, 1, 3, 2, 1)

    def forward(self, src):
        alpha = self.conv(src).sigmoid()
        return F.interpolate(alpha, src.shape[2:], mode="bilinear", align_corners=False)


@pytest.mark.slow
def test_networks_of_from_module_are_exported_alike(tmp_path):
    network = from_module(Plain(), (32, 48), name="enlarged_plain")
    exported = graph_of(network, tmp_path, size=(32, 48))
    assert "Resize" not in {node.op_type for node in onnx.load(exported.path).graph.node}
    src = torch.rand(1, 3, 32, 48)
    alpha = exported.forward_frame(src, ()).pha
    torch.testing.assert_close(alpha, network.forward_frame(src, ()).pha, rtol=0, atol=1e-5)


def test_other_targets_keep_what_their_runtimes_do_best(tmp_path):
    network = Enlarged().eval().requires_grad_(False)
    path = export_onnx(network, 36, 52, tmp_path / "net.onnx", ExportOptions("onnxruntime"))
    assert [node.op_type for node in onnx.load(path).graph.node].count("Resize") == 2


@pytest.mark.parametrize("ratio", [0.4, 512 / 1920, 512 / 3840, 0.37, 1.0])
def test_a_ratio_that_is_an_input_picks_the_rows_of_torch(ratio):
    x = torch.arange(3840.0).expand(1, 1, 40, 3840)  # values are positions
    expected = F.interpolate(x, scale_factor=ratio, mode="bilinear", recompute_scale_factor=False)
    actual = resize(x, torch.tensor(expected.shape[2:]), torch.tensor([ratio, ratio]))
    torch.testing.assert_close(actual, expected, rtol=0, atol=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["every size", "layout rvm", "dynamic size"])
def test_pixels_are_counted_in_integers_and_bfloat16_draws_no_lines(tmp_path, form):
    rvm, path = load_model("rvm_mobilenetv3"), tmp_path / "model.onnx"
    rvm.downsample_ratio = 0.8
    if form == "every size":
        write_any_size(rvm, path, ExportOptions("openvino"), "")
    else:
        options = {"layout": "rvm"} if form == "layout rvm" else {"dynamic_size": True}
        export_onnx(rvm, 64, 96, path, ExportOptions("openvino", **options))
    graph = onnx.shape_inference.infer_shapes(onnx.load(path)).graph
    types = {value.name: value.type.tensor_type.elem_type for value in graph.value_info}
    counters = [node.output[0] for node in graph.node if node.op_type == "Range"]
    assert {types[name] for name in counters} == {onnx.TensorProto.INT64}

    if has_bfloat16() and form != "layout rvm":  # whose frame size is fixed
        frame = cv2.resize(skimage.data.astronaut()[:, 40:424], (480, 640))
        feed = {"src": np.ascontiguousarray(frame.transpose(2, 0, 1)[None], np.float32) / 255}
        for number, channels in enumerate((16, 20, 40, 64), 1):
            feed[f"r{number}i"] = np.zeros((1, channels, 512 >> number, 384 >> number), np.float32)
        if form == "every size":
            feed |= {"working_size": np.array([512, 384]), "working_scale": np.float32([0.8, 0.8])}
        core = sessions._openvino_core(sessions.import_runtime("openvino"))
        default, exact = (
            core.compile_model(path, "CPU", options)(feed)["pha"]
            for options in ({}, sessions.EXACT_FLOATS)
        )
        assert np.abs(default - exact).max() < 0.5
