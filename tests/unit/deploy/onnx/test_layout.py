"""Tests of the signatures of exported graphs, driven as the programs that read them do."""

import numpy as np
import onnx
import pytest
import torch
from networks import (
    SIZE,
    calibrated_network,
    graph_of,
    open_as_users_do,
    open_session,
    random_network,
)
from torch import nn

from ptq4vm.deploy import ExportOptions, export_onnx, measure_parity
from ptq4vm.errors import PTQ4VMError
from ptq4vm.models import create_model, from_module
from ptq4vm.types import MattingOutput

OFFICIAL = (
    ["src", "r1i", "r2i", "r3i", "r4i", "downsample_ratio"],
    ["fgr", "pha", "r1o", "r2o", "r3o", "r4o"],
)


def names(path):
    graph = onnx.load(path).graph
    return [value.name for value in graph.input], [value.name for value in graph.output]


@pytest.mark.parametrize("quantized", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_obs_background_removal_reads_a_graph_by_position(tmp_path, quantized):
    network = calibrated_network(placement="full") if quantized else random_network()
    path = export_onnx(network, 192, 320, tmp_path / "q.onnx", ExportOptions(layout="obs"))
    session = open_session(path)
    # The plugin allocates these, writes 1.0 into the sixth input and skips the first output.
    shapes = [(1, 3, 192, 320), (1, 16, 96, 160), (1, 20, 48, 80), (1, 40, 24, 40), (1, 64, 12, 20)]
    inputs = [node.name for node in session.get_inputs()]
    outputs = [node.name for node in session.get_outputs()][1:]
    assert [tuple(node.shape) for node in session.get_inputs()] == [*shapes, (1,)]
    state = [np.zeros(shape, np.float32) for shape in shapes[1:]]
    src = torch.rand(3, 3, 192, 320)
    with torch.no_grad():
        expected_alphas = network.unroll(src[None]).pha[0].numpy()
    tolerance = 2e-3 if quantized else 1e-5
    for frame, expected_alpha in zip(src, expected_alphas, strict=True):
        values = [frame[None].numpy(), *state, np.ones(1, np.float32)]
        feed = dict(zip(inputs, values, strict=True))
        alpha, *state = session.run(outputs, feed)
        assert np.abs(alpha[0] - expected_alpha).mean() < tolerance
    assert expected_alphas[-1].std() > 1e-3


@pytest.mark.parametrize(("ratio", "options"), [
    (1.0, {}), (0.5, {"dynamic_size": True}), (0.5, {"batch": 2}),
])  # fmt: skip
@pytest.mark.slow
def test_programs_for_the_official_file_take_ours(tmp_path, official_weights, ratio, options):
    network = create_model("rvm_mobilenetv3", weights="official")
    network.downsample_ratio = ratio
    path = export_onnx(network, *SIZE, tmp_path / "q.onnx", ExportOptions(layout="rvm", **options))
    assert names(path) == names(official_weights) == OFFICIAL
    src = torch.nn.functional.interpolate(torch.rand(3, 2, 3, 4, 6), (3, *SIZE))
    frames = src[:, : options.get("batch", 1)].numpy()
    last_outputs = []
    for file in (path, official_weights):
        session = open_session(file)
        state = [np.zeros([1, 1, 1, 1], np.float32)] * 4
        for frame in frames:
            feed = dict(zip(OFFICIAL[0][1:5], state, strict=True))
            feed["src"] = frame
            feed["downsample_ratio"] = np.array([ratio], np.float32)
            fgr, pha, *state = session.run([], feed)
        last_outputs.append((fgr, pha, *state))
    for output, expected in zip(*last_outputs, strict=True):
        if ratio < 1 or output.shape[1] > 3:  # the official model refines at every ratio
            np.testing.assert_allclose(output, expected, rtol=0, atol=1e-3)


@pytest.mark.parametrize("runtime", ["onnxruntime", "openvino"])
@pytest.mark.slow
def test_a_program_may_pass_any_ratio(tmp_path, runtime):
    """With the runtime's own defaults, and one thread: there OpenVINO would hide an error."""
    network = random_network(downsample_ratio=0.5)
    path = export_onnx(network, *SIZE, tmp_path / "q.onnx", ExportOptions(runtime, layout="rvm"))
    run = open_as_users_do(path, runtime)
    src = torch.rand(2, 1, 3, *SIZE)
    for ratio in (0.5, 0.3, 1.0):
        network.downsample_ratio = ratio
        state = [np.zeros([1, 1, 1, 1], np.float32)] * 4
        for frame in src:
            values = [frame.numpy(), *state, np.array([ratio], np.float32)]
            _, pha, *state = run(dict(zip(OFFICIAL[0], values, strict=True))).values()
        expected = network.unroll(src.transpose(0, 1)).pha[:, -1]
        np.testing.assert_allclose(pha, expected.detach(), rtol=0, atol=1e-3)


@pytest.mark.parametrize(("make", "settings", "rows"), [
    (calibrated_network, {"settings": {"downsample_ratio": 1.0}}, 1),
    (random_network, {"downsample_ratio": 0.5, "refiner": "fast_guided_filter"}, 1),
    # The learned refiner reads the residual too, to refine alpha.
    (random_network, {"downsample_ratio": 0.5}, 4),
])  # fmt: skip
@pytest.mark.slow
def test_alpha_is_the_same_without_the_foreground(tmp_path, make, settings, rows):
    network = make(**settings)
    with_fgr = graph_of(network, tmp_path, "onnxruntime", outputs="both")
    alpha_only = graph_of(network, tmp_path, "onnxruntime", outputs="alpha")
    assert names(alpha_only.path)[1] == ["pha", *OFFICIAL[1][2:]]
    src = torch.rand(1, 3, 3, *SIZE)
    output = alpha_only.unroll(src)
    torch.testing.assert_close(output.pha, with_fgr.unroll(src).pha, rtol=0, atol=1e-6)
    assert output.pha.std() > 1e-3
    torch.testing.assert_close(output.fgr, src)  # the frame stands in for the foreground
    projections = []
    for tensor in onnx.load(alpha_only.path).graph.initializer:
        if "project_mat" in tensor.name and len(tensor.dims) == 4:
            projections.append(tensor)
    assert [tensor.dims[0] for tensor in projections] == [rows]


@pytest.mark.parametrize(("runtime", "options"), [
    ("openvino", {}), ("onnxruntime", {"outputs": "alpha"}),
    ("openvino", {"dynamic_size": True, "batch": 2, "state_bits": 8}),
])  # fmt: skip
@pytest.mark.slow
def test_frames_and_mattes_of_8_bits_stay_8_bits(tmp_path, runtime, options):
    byte_graph = graph_of(random_network(), tmp_path, runtime, frame_bits=8, **options)
    float_graph = graph_of(random_network(), tmp_path, runtime, frame_bits=32, **options)
    session = open_session(byte_graph.path)
    assert session.get_inputs()[0].type == "tensor(uint8)"
    assert session.get_outputs()[0].type == "tensor(uint8)"
    streams = options.get("batch", 1)
    frames = torch.randint(0, 256, (streams, 2, *SIZE, 3), dtype=torch.uint8)
    src = frames.permute(0, 1, 4, 2, 3)
    float_src = src.float() / 255
    output = byte_graph.unroll(src)
    expected = float_graph.unroll(float_src)
    assert output.pha.dtype == output.fgr.dtype == torch.uint8
    assert output.pha.float().std() > 0.1
    assert (output.fgr / 255 - expected.fgr).abs().max() <= 0.501 / 255
    assert (output.pha / 255 - expected.pha).abs().max() <= 0.501 / 255
    float_alpha = byte_graph.unroll(float_src).pha
    assert torch.equal((255 * float_alpha).round().to(torch.uint8), output.pha)


@pytest.mark.parametrize("runtime", ["onnxruntime", "openvino"])
def test_alpha_beyond_its_range_is_clipped_to_8_bits(tmp_path, runtime):
    # Black becomes -0.03, white 1.03.
    layer = nn.Conv2d(3, 1, 1)
    nn.init.constant_(layer.weight, 1.06 / 3)
    nn.init.constant_(layer.bias, -0.03)
    graph = graph_of(from_module(layer, SIZE), tmp_path, runtime, frame_bits=8)
    src = torch.zeros(1, 1, 3, *SIZE, dtype=torch.uint8)
    src[..., SIZE[1] // 2 :] = 255
    assert torch.equal(graph.unroll(src).pha, src[:, :, :1])


def test_each_stream_of_a_batch_has_its_own_state(tmp_path):
    network = random_network()
    graph = graph_of(network, tmp_path, "onnxruntime", batch=3)
    src = torch.rand(3, 2, 3, *SIZE)
    output = graph.unroll(src)
    for number, clip in enumerate(src):
        with torch.no_grad():
            expected = network.unroll(clip[None])
        torch.testing.assert_close(output.pha[number], expected.pha[0], rtol=0, atol=1e-4)
        for state, expected_state in zip(output.state, expected.state, strict=True):
            torch.testing.assert_close(state[number], expected_state[0], rtol=0, atol=1e-4)
    with pytest.raises(PTQ4VMError, match=r"3 frames.*--batch 1"):
        graph.initial_state(src[0, :1])


class Constant:
    """Network of two streams with these alphas, (2, 1, H, W)."""

    runs_on = torch.device("cpu")
    fixed_batch = 2
    frame_bits = 32

    def __init__(self, alphas):
        self.alphas = alphas

    def initial_state(self, src):
        return ()

    def forward_frame(self, src, state):
        return MattingOutput(src, self.alphas, ())


def test_parity_is_that_of_the_worst_stream():
    alphas = torch.zeros(2, 1, 4, 4)
    alphas[1, :, :2] = 0.5
    alphas[1, :, 2:] = 0.001
    parity = measure_parity(Constant(0 * alphas), Constant(alphas), torch.rand(3, 3, 4, 4))
    assert tuple(parity) == pytest.approx((3, 0.2505, 0.5, 0.5, 0.0))


@pytest.mark.parametrize(("name", "ratio", "size", "layout", "message"), [
    ("rvm_mobilenetv3", 1.0, (288, 512), "obs", "192x320 .* 288x512"),
    ("rvm_mobilenetv3", 0.5, (192, 320), "obs", r"ratio 1.* 0\.5"),
    ("modnet", 1.0, SIZE, "rvm", "Robust Video Matting.* modnet"),
])  # fmt: skip
def test_networks_that_a_layout_excludes_are_refused(tmp_path, name, ratio, size, layout, message):
    network = create_model(name)
    network.downsample_ratio = ratio
    with pytest.raises(PTQ4VMError, match=message):
        export_onnx(network, *size, tmp_path / "q.onnx", ExportOptions(layout=layout))
    assert not list(tmp_path.iterdir())
