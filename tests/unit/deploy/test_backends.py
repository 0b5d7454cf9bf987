"""Tests of what runs in PyTorch, on pretended GPUs."""

import sys
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from networks import calibrated, export_every_size
from pretend_device import pretend_gpus
from tiny import TinyMatting

from ptq4vm.deploy import benchmark
from ptq4vm.deploy.backends import PyTorchBackend
from ptq4vm.graph import load_model, quantized_layers, save_quantized
from ptq4vm.matting import (
    ExportedModel,
    MatteOutputs,
    MatteSettings,
    matte_clips,
    open_model,
    opening,
)
from ptq4vm.models import create_model
from ptq4vm.quantizers import QConfig, QuantizedLayer
from ptq4vm.utils.digests import digest_file
from ptq4vm.video import open_writer


@pytest.fixture(params=["deep_guided_filter", "fast_guided_filter"])
def rvm(request, official_weights):
    """Create RVM with each of its refiners; half the size of the frames makes them work."""
    network = create_model("rvm_mobilenetv3", official_weights, refiner=request.param)
    network.downsample_ratio = 0.5
    return network.eval()


def white_frame(height, width):
    """Return a white frame with a dark person's size of noise in the middle."""
    frame = np.full((height, width, 3), 255, np.uint8)
    middle = frame[height // 4 : -height // 4, width // 3 : -width // 3]
    middle[:] = np.random.default_rng(0).integers(0, 99, middle.shape)
    return frame


@pytest.mark.parametrize("precision", ["float16", "float32"])
@pytest.mark.slow
def test_a_gpu_mattes_white_frames_of_ordinary_size(rvm, precision):
    frame = white_frame(192, 320)  # whose sum is above 65,504, the end of float16
    expected, expected_alpha, _ = PyTorchBackend(rvm).open((192, 320), 0.5)(frame, None)
    with pretend_gpus():
        rvm.to("cuda")
        backend = PyTorchBackend(rvm, precision)
        assert backend.why == f"PyTorch in {precision}"
        foreground, alpha, _ = backend.open((192, 320), 0.5)(frame, None)
    for result, reference in ((foreground, expected), (alpha, expected_alpha)):
        assert np.abs(result.astype(int) - reference).mean() < 0.5


@pytest.mark.slow
def test_a_gpu_takes_float16_by_itself(rvm):
    with pretend_gpus():
        assert PyTorchBackend(rvm.to("cuda")).why == "PyTorch in float16"


SIZE = (36, 52)


@pytest.fixture
def quantized(tmp_path, monkeypatch):
    """Return the checkpoint of a quantized network."""
    monkeypatch.setenv("PTQ4VM_CACHE", str(tmp_path / "cache"))
    network = calibrated(TinyMatting(), QConfig(), SIZE)
    save_quantized(network, QConfig(), tmp_path / "quantized.safetensors", {})
    return tmp_path / "quantized.safetensors"


@pytest.mark.slow
def test_a_gpu_simulates_only_the_quantized_models_that_are_asked_for_there(quantized, monkeypatch):
    monkeypatch.setattr(opening, "may_have_gpu", lambda: True)
    with pretend_gpus():
        for choice in ({"device": "cuda"}, {"runtime": "pytorch"}):
            backend = open_model(quantized, **choice)
            assert backend.device == "Pretended GPU"
            assert "simulates quantization" in backend.why
        assert open_model(quantized).device == "cpu"
        exported = quantized.with_name("model.onnx")
        export_every_size(load_model(quantized), exported, source=digest_file(quantized))
        assert open_model(quantized).path == exported
        assert not isinstance(open_model(quantized, device="cuda"), ExportedModel)


def test_weights_are_rounded_once(quantized, monkeypatch):
    rounded = Mock(side_effect=QuantizedLayer.rounded_weight)
    network = load_model(quantized)
    monkeypatch.setattr(QuantizedLayer, "rounded_weight", lambda layer: rounded(layer))
    frame = np.random.default_rng(0).integers(0, 255, (*SIZE, 3), np.uint8)
    function = PyTorchBackend(network).open(SIZE)
    layers = rounded.call_count
    _, alpha, state = function(frame, None)
    function(frame, state)
    assert rounded.call_count == layers == len(quantized_layers(network))
    src = torch.from_numpy(frame).permute(2, 0, 1)[None] / 255
    expected = network.forward_frame(src, network.initial_state(src)).pha
    assert np.abs(alpha - 255 * expected[0, 0].numpy()).max() <= 0.51
    assert rounded.call_count == 2 * layers  # the caller's network rounds as before


def test_several_clips_run_on_a_gpu_at_a_time(tmp_path):
    torch.manual_seed(0)
    network, clips = TinyMatting().eval(), []
    rng = np.random.default_rng(0)
    for name in "abc":
        with open_writer(tmp_path / f"{name}.mp4", SIZE) as write:
            for frame in rng.integers(0, 255, (5, *SIZE, 3), np.uint8):
                write.write(frame)
        clips.append(tmp_path / f"{name}.mp4")
    alphas = []
    with pretend_gpus():
        network.to("cuda")
        for streams in (1, 3):
            outputs = [MatteOutputs(alpha=tmp_path / str(streams) / clip.name) for clip in clips]
            settings = MatteSettings(streams=streams)
            results = matte_clips(network, list(zip(clips, outputs, strict=True)), settings)
            assert [result.error for result in results] == [None] * 3
            alphas.append([Path(output.alpha).read_bytes() for output in outputs])
    assert alphas[0] == alphas[1]


def test_a_benchmark_waits_for_its_own_gpu(monkeypatch):
    asked = set()
    connection = Mock()
    connection.recv.side_effect = ["frame", "memory", EOFError]
    with pretend_gpus(2):
        for name in ("synchronize", "max_memory_allocated"):
            monkeypatch.setattr(torch.cuda, name, lambda device=None: asked.add(str(device)) or 0)
        benchmark._serve(connection, benchmark._Plan("tiny", "tiny", 32, 48, 1.0, 1, "cuda:1"))
    assert asked == {"cuda:1"}


@pytest.mark.parametrize(("files", "expected"), [
    (["null"], False),
    (["nvidiactl", "nvidia1"], True),  # the host's second GPU, alone in a container
    (["kfd"], True),
    (["dri/renderD128"], False),
])  # fmt: skip
def test_gpus_are_found_without_pytorch(files, expected, tmp_path, monkeypatch):
    monkeypatch.setattr(opening, "_DEVICES", tmp_path)
    monkeypatch.setattr(sys, "platform", "linux")
    for name in files:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    assert opening.may_have_gpu() == expected
