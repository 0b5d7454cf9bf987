"""Tests of exported models: made once, found again, and opened for any size."""

import subprocess
import sys
from unittest.mock import Mock

import cv2
import numpy as np
import pytest
import torch
from networks import Enlarged, PerFrame, calibrated, export_every_size
from safetensors.torch import save_file

from ptq4vm.deploy import ExportOptions, as_network, backends, export, export_onnx
from ptq4vm.deploy.onnx import any_size
from ptq4vm.deploy.parity import ParityError
from ptq4vm.errors import ModelError, PTQ4VMError
from ptq4vm.matting import ExportedModel, matte_video, open_model
from ptq4vm.matting.runtimes import cpu
from ptq4vm.quantizers import QConfig

SIZE = 36, 52


@pytest.fixture
def cache(monkeypatch, tmp_path):
    monkeypatch.setenv("PTQ4VM_CACHE", str(tmp_path / "cache"))
    return tmp_path / "cache/models"


@pytest.fixture
def network(cache):
    return Enlarged().eval().requires_grad_(False)


def alphas(backend, size, ratio=1.0, count=3):
    """Return a backend's alpha of some frames of noise."""
    function = backend.open(size, ratio)
    frames = np.random.default_rng(0).integers(0, 255, (count, *size, 3), np.uint8)
    state, results = None, []
    for frame in frames:
        _, pha, state = function(frame, state)
        results.append(pha)
    return np.stack(results).astype(int)


@pytest.mark.parametrize("runtime", ["openvino", "onnxruntime"])
@pytest.mark.slow
def test_one_file_serves_every_size_and_ratio(random_rvm, tmp_path, runtime):
    model = ExportedModel(export_every_size(random_rvm, tmp_path / "model.onnx"), runtime)
    in_pytorch = backends.PyTorchBackend(random_rvm)
    for size, ratio in (((97, 130), 0.4), ((64, 81), 1.0), ((150, 75), 0.777)):
        expected = alphas(in_pytorch, size, ratio)
        assert np.abs(alphas(model, size, ratio) - expected).max() <= 1


def test_a_network_is_exported_once(network, cache, monkeypatch):
    first = alphas(open_model(network), SIZE)
    in_pytorch = alphas(open_model(network, runtime="pytorch"), SIZE)
    assert np.abs(first - in_pytorch).max() <= 1
    monkeypatch.setattr("ptq4vm.deploy.checked_export.export_for_matting", None)
    np.testing.assert_array_equal(alphas(open_model(network), SIZE), first)
    assert len(list(cache.glob("*.onnx"))) == 1
    network.conv.bias.data += 1
    with pytest.warns(UserWarning, match="PyTorch runs enlarged"):  # nothing exports it here
        alphas(open_model(network), SIZE)


@pytest.mark.slow
def test_a_weights_file_is_exported_once(random_rvm, cache, tmp_path, monkeypatch):
    save_file(random_rvm.state_dict(), tmp_path / "rvm.safetensors")
    first = open_model(tmp_path / "rvm.safetensors", device="cpu")
    first.open(SIZE)
    monkeypatch.setattr("ptq4vm.matting.opening.open_in_pytorch", None)
    again = open_model(tmp_path / "rvm.safetensors", device="cpu")
    assert isinstance(again, ExportedModel)
    assert again.digest() == first.digest()  # so that finished clips are found again


def test_a_network_that_only_pytorch_runs_stays_there(network, monkeypatch):
    failure = Mock(side_effect=RuntimeError("of the exporter\nin several lines"))
    monkeypatch.setattr("ptq4vm.deploy.checked_export.export_for_matting", failure)
    with pytest.warns(UserWarning, match=r"PyTorch runs enlarged\. of the exporter$"):
        alphas(open_model(network), SIZE)
    with pytest.raises(RuntimeError, match="of the exporter"):
        alphas(open_model(network, runtime="openvino"), SIZE)
    with pytest.warns(UserWarning, match="PyTorch runs enlarged"):
        assert isinstance(as_network(open_model(network)), Enlarged)


def test_a_damaged_file_of_the_cache_is_made_again(network, cache):
    first = alphas(open_model(network), SIZE)
    (path,) = cache.glob("*.onnx")
    path.write_bytes(path.read_bytes()[:100])
    np.testing.assert_array_equal(alphas(open_model(network), SIZE), first)


@pytest.mark.slow
def test_the_cache_keeps_what_was_used_last(network, cache, monkeypatch):
    compiled = cache.parent / "compiled"
    monkeypatch.setattr("ptq4vm.matting.runtimes.sessions.cache_folder", lambda: compiled)
    for change in range(3):
        network.conv.bias.data += change
        alphas(open_model(network), SIZE)
        newest = max(cache.glob("*.onnx"), key=lambda path: path.stat().st_mtime_ns)
        monkeypatch.setattr("ptq4vm.matting.runtimes.cache._KEPT", 2.5 * newest.stat().st_size)
    assert len(list(cache.glob("*.onnx"))) == 2


def test_a_model_with_other_mattes_is_never_written(network, tmp_path, monkeypatch):
    trace = any_size.trace_to

    def trace_another(path, function, *others):
        network.conv.bias.data += 0.1
        function.network.conv.bias.data += 0.1
        trace(path, function, *others)
        network.conv.bias.data -= 0.1

    monkeypatch.setattr(any_size, "trace_to", trace_another)
    with pytest.raises(ParityError, match=r"float model's by 0.* openvino computes"):
        export_every_size(network, tmp_path / "model.onnx")
    assert not list(tmp_path.glob("*.onnx"))


def test_weights_whose_sums_would_saturate_run_as_floats(tmp_path, monkeypatch, cache):
    qconfig = QConfig(range_method="minmax", weight_range="full")
    network = calibrated(PerFrame(), qconfig, SIZE)
    path = export_every_size(network, tmp_path / "model.onnx", "openvino")
    layers = []
    for instructions in ("AVX2", "VNNI"):
        monkeypatch.setattr(cpu, "integer_instructions", lambda name=instructions: name)
        layers.append(ExportedModel(path).open(SIZE).session.count_layers())
    assert layers == [{"int8": 0, "float32": 1}, {"int8": 1, "float32": 0}]


def test_videos_are_matted_by_an_exported_model_as_by_pytorch(network, tmp_path):
    frames = np.random.default_rng(0).integers(0, 255, (2, *SIZE, 3), dtype=np.uint8)
    (tmp_path / "in").mkdir()
    for number, frame in enumerate(frames):
        cv2.imwrite(str(tmp_path / f"in/{number}.png"), frame)
    mattes = []
    for runtime in ("pytorch", "openvino"):
        places = {name: tmp_path / runtime / name for name in ("alpha", "composite", "cutout")}
        matte_video(network, tmp_path / "in", **places, runtime=runtime)
        paths = sorted((tmp_path / runtime).rglob("*.png"))
        mattes.append([cv2.imread(str(path), cv2.IMREAD_UNCHANGED) for path in paths])
    in_pytorch, in_openvino = mattes
    assert len(in_pytorch) == 6
    for expected, image in zip(in_pytorch, in_openvino, strict=True):
        np.testing.assert_allclose(image.astype(float), expected, atol=2)


def test_an_exported_model_for_one_size_takes_frames_of_that(network, tmp_path):
    model = ExportedModel(export_onnx(network, *SIZE, tmp_path / "fixed.onnx"))
    assert np.abs(alphas(model, SIZE) - alphas(open_model(network), SIZE)).max() <= 1
    with pytest.raises(ModelError, match="as it was exported"):
        open_model(model.path, precision="float16")
    with pytest.raises(PTQ4VMError, match="frames of 36x52, not 40x52"):
        model.open((40, 52))
    with pytest.raises(PTQ4VMError, match=r"downsample ratio 1, not 0\.5"):
        model.open(SIZE, 0.5)


MATTE = """
import sys
from ptq4vm.matting import matte_video
assert matte_video(sys.argv[1], sys.argv[2], alpha=sys.argv[3]).frames == 3
heavy = {"torch", "onnx", "lightning", "wandb"} & set(sys.modules)
assert not heavy, heavy
"""


def test_matting_with_an_exported_model_imports_no_pytorch(network, video, tmp_path):
    path = export_every_size(network, tmp_path / "model.onnx")
    command = [sys.executable, "-c", MATTE, path, video, tmp_path / "alpha.mp4"]
    subprocess.run(list(map(str, command)), check=True)


WITHOUT_PYTORCH = """
import sys
sys.modules["torch"] = None  # which makes its import fail
from ptq4vm.errors import ModelError
from ptq4vm.matting import open_model
for name in sys.argv[1:]:
    try:
        open_model(name)
    except ModelError as error:
        print(error)
"""


def test_without_pytorch_a_wrong_model_is_told(cache, tmp_path):
    (tmp_path / "weights.pth").touch()
    (tmp_path / "run").mkdir()
    names = ["runs/missing.onnx", "rvm_mobilenetv3", tmp_path / "weights.pth", tmp_path / "run"]
    command = [sys.executable, "-c", WITHOUT_PYTORCH, *map(str, names)]
    output = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    missing, name, weights, run = output.splitlines()
    assert missing == "There is no model missing.onnx. Check the path."
    assert "torch isn't installed" in name
    assert "torch isn't installed" in weights
    assert "run has no finished quantized.safetensors" in run


def test_float16_is_for_float_networks_in_pytorch(network):
    backend = open_model(network, precision="float16")
    half = as_network(backend)
    assert (half.frame_bits, backend.why) == (16, "PyTorch in float16")
    assert next(network.parameters()).dtype == torch.float32  # of the caller
    assert open_model(half, precision="float16").network is half
    network.qconfig = QConfig()
    with pytest.raises(PTQ4VMError, match="float16"):
        open_model(network, precision="float16")


def test_a_stateful_export_is_refused_as_what_it_is(network, tmp_path):
    export(network, *SIZE, tmp_path / "matte.xml", ExportOptions(stateful=True))
    with pytest.raises(ModelError, match="without --stateful"):
        open_model(tmp_path / "matte.xml")
