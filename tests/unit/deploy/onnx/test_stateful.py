"""Tests of OpenVINO models that keep their recurrent state, read as other programs do."""

import numpy as np
import openvino
import pytest
import tiny
import torch
from networks import calibrated_network

from ptq4vm.deploy import ExportedNetwork, ExportOptions, export, export_onnx, measure_parity
from ptq4vm.deploy.onnx.stateful import StatefulModel
from ptq4vm.errors import PTQ4VMError

pytestmark = pytest.mark.slow
SIZE = (48, 64)
ALPHA = ExportOptions(outputs="alpha")


@pytest.mark.parametrize(("frame_bits", "tolerance"), [(32, 1e-5), (8, 0.501 / 255)])
def test_one_frame_in_one_matte_out(tmp_path, frame_bits, tolerance):
    torch.manual_seed(0)
    network = tiny.TinyMatting().eval()
    options = ExportOptions(stateful=True, frame_bits=frame_bits)
    exported = export(network, *SIZE, tmp_path / "matte.xml", options)
    assert sorted(path.name for path in tmp_path.iterdir()) == [
        ".ptq4vm.sha256",
        "matte.bin",
        "matte.xml",
    ]
    assert (exported.layout.inputs, exported.layout.outputs) == (("src",), ("pha",))

    in_float32 = {"INFERENCE_PRECISION_HINT": "f32"}  # newer CPUs take bfloat16 by default
    model = openvino.Core().compile_model(tmp_path / "matte.xml", "CPU", in_float32)
    request = model.create_infer_request()

    def matte(frame):
        """Return the alpha (H, W) of a frame (H, W, 3) uint8."""
        src = frame if frame_bits == 8 else np.float32(frame / 255).transpose(2, 0, 1)
        (result,) = request.infer([np.ascontiguousarray(src[None])]).values()
        channels = result[0].transpose(2, 0, 1) / 255 if frame_bits == 8 else result[0].copy()
        np.testing.assert_array_equal(channels, channels[[1, 2, 0]])
        return channels[0]

    clip = np.random.default_rng(0).integers(0, 256, (3, *SIZE, 3), np.uint8)
    src = torch.from_numpy(clip).permute(0, 3, 1, 2)[None] / 255
    with torch.no_grad():
        expected = network.unroll(src).pha[0, :, 0].numpy()
        without_state = network.unroll(src[:, 2:]).pha[0, 0, 0].numpy()
    assert np.abs(expected[2] - without_state).mean() > 2 * tolerance
    np.testing.assert_allclose([matte(frame) for frame in clip], expected, atol=tolerance)
    request.reset_state()
    np.testing.assert_allclose([matte(frame) for frame in clip], expected, atol=tolerance)
    matte(np.zeros_like(clip[0]))  # begins a new shot
    np.testing.assert_allclose([matte(frame) for frame in clip], expected, atol=tolerance)


def test_integer_layers_run_as_without_the_state_inside(tmp_path):
    path = export_onnx(calibrated_network(), *SIZE, tmp_path / "q.onnx", ALPHA)
    graph = ExportedNetwork(path, threads=1)
    src = torch.rand(3, 3, *SIZE)
    assert measure_parity(graph, StatefulModel(path, graph.layout), src).mean < 1e-3


def test_only_an_openvino_model_keeps_its_state(tmp_path):
    with pytest.raises(PTQ4VMError, match=r"Name it matte\.xml"):
        export(tiny.TinyMatting(), *SIZE, tmp_path / "matte.onnx", ExportOptions(stateful=True))
    assert not list(tmp_path.iterdir())
    with pytest.raises(PTQ4VMError, match=r"OpenVINO.* onnxruntime"):
        ExportOptions("onnxruntime", stateful=True)
    with pytest.raises(PTQ4VMError, match="--batch or --dynamic_size"):
        ExportOptions(stateful=True, batch=2, dynamic_size=True)
