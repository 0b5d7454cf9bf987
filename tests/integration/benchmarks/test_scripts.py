"""Tests of the scripts in benchmarks/ that run networks."""

import re
import sys
from pathlib import Path

import numpy as np
import pytest
import tiny
import torch
from networks import calibrated
from tiny import TinyMatting
from torch.utils._python_dispatch import TorchDispatchMode

from ptq4vm.deploy import export_onnx
from ptq4vm.deploy.backends import to_float16
from ptq4vm.deploy.levels import to_tensor
from ptq4vm.graph import save_quantized
from ptq4vm.models import create_model, registry
from ptq4vm.quantizers import QConfig
from ptq4vm.video import open_writer


def write_noise(path, frames):
    with open_writer(path, (48, 64)) as writer:
        for image in np.random.default_rng(0).integers(0, 255, (frames, 48, 64, 3), dtype=np.uint8):
            writer.write(image)
    return path


@pytest.mark.stress
def test_one_model_is_measured_in_each_runtime(script, capsys, tmp_path, monkeypatch):
    for folder in ("people", "held_out"):
        (tmp_path / folder).mkdir()
        write_noise(tmp_path / folder / "a.mp4", 3)
    network = TinyMatting().eval().requires_grad_(False)
    quantized = calibrated(network, QConfig("W8A8"), (48, 64))
    save_quantized(quantized, quantized.qconfig, tmp_path / "a.safetensors", {})
    line = f"{tmp_path}/a.safetensors --root {tmp_path} --network tiny --runtimes onnxruntime"
    benchmark = script("speed.runtimes", line)
    monkeypatch.setattr(benchmark, "SIZES", {"onnxruntime": (48, 64)})
    monkeypatch.setattr(benchmark, "float_network", lambda name: network)
    benchmark.main()
    printed = capsys.readouterr().out
    assert re.search(r"ONNX Runtime, 64×48 \| our float export \| \d+ \| 1.00 \| 0.00", printed)
    assert "by `quantize_static`" in printed
    ours = re.findall(r"ptq4vm.*? \| \d+ \| [\d.]+ \| ([\d.]+) \|", printed)
    assert float(ours[0]) > 0


@pytest.mark.stress
def test_frame_rates_are_measured_next_to_the_official_file(
    script, document, official_weights, tmp_path, monkeypatch
):
    (tmp_path / "held_out").mkdir()
    write_noise(tmp_path / "held_out/a.mp4", 3)
    network = create_model("rvm_mobilenetv3", weights="official")
    quantized = calibrated(network, QConfig("W8A8"), (64, 96))
    save_quantized(quantized, quantized.qconfig, tmp_path / "a.safetensors", {})
    page = document("runtimes.md", "frame_rates")
    benchmark = script("speed.frame_rates", f"{tmp_path}/a.safetensors --root {tmp_path}")
    monkeypatch.setattr(benchmark, "RUNTIMES", ("openvino",))
    monkeypatch.setattr(benchmark, "SIZES", {"small": (64, 96)})
    monkeypatch.setattr(benchmark, "CORES", 1)
    benchmark.main()
    rows = re.findall(r"\| OpenVINO \| small \| (.*?) \| 1 \| (.*) \|", page.read_text())
    assert [outputs for outputs, _ in rows] == ["alpha and foreground", "alpha"]
    for _, cells in rows:
        official, _, ours, ratio = map(float, cells.split(" | "))
        assert ratio == pytest.approx(ours / official, abs=0.1)


def test_a_process_is_measured_without_its_parent(script, tmp_path):
    processes = script("speed.processes")
    unused = np.ones(25_000_000)
    cost = processes.measure_process([sys.executable, "-c", "x = b'1' * 100_000_000"], tmp_path)
    assert 0.1 < cost.peak_gb < unused.nbytes / 1e9
    assert cost.cpu_seconds > 0
    with pytest.raises(SystemExit, match="status 3: wrong"):
        processes.measure_process(
            [sys.executable, "-c", "import sys; print('wrong', file=sys.stderr); sys.exit(3)"],
            tmp_path,
        )


def test_the_memory_of_a_worker_stands_in_the_document(script, document, tmp_path, monkeypatch):
    text = document("service.md", "memory")
    model = export_onnx(create_model("tiny"), 48, 64, tmp_path / "tiny.onnx")
    benchmark = script("speed.service_memory", str(model))
    monkeypatch.setattr(benchmark, "SIZES", [(48, 64)])
    benchmark.main()
    assert re.search(r"\| 64×48 \| 0\.[1-9] \| 0\.[1-9] \|", text.read_text())


@pytest.mark.stress
def test_a_network_of_ones_own_is_measured(script, tmp_path, capsys, cache, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    monkeypatch.setattr(registry, "_FACTORIES", {**registry._FACTORIES})
    monkeypatch.setattr(registry, "_TRAINED", {})
    Path("measured.py").write_text(
        "import torch\n"
        "from torch import nn\n"
        "from ptq4vm.models import from_module\n"
        "def make():\n"
        "    torch.manual_seed(0)\n"
        "    net = nn.Sequential(nn.Conv2d(3, 4, 3, padding=1), nn.Conv2d(4, 1, 1), nn.Sigmoid())\n"
        "    nn.init.ones_(net[1].bias)\n"
        "    return from_module(net, (32, 48), own_size=True, name='measured')"
    )
    for folder, frames in (("data/people", 20), ("data/held_out", 21)):
        Path(folder).mkdir(parents=True)
        write_noise(Path(folder, "a.mp4"), frames)
    line = "--root data --networks measured.make --recipes nearest --seeds 0"
    script("speed.all_networks", f"{line} --peers minmax_7bit dynamic").main()
    rows = re.findall(r"\| measured \| (.*) \| .* \| (.*) \| .* \|.*\|", capsys.readouterr().out)
    rows = [row for row in rows if "bfloat16" not in row[0]]  # only some CPUs have that row
    errors = [float(error) for _, error in rows]
    assert [name for name, _ in rows][:2] == ["– (float)", "ptq4vm, `nearest`"]
    assert len(errors) == 4
    assert errors[0] == 0 < max(errors) < 10


class ConvolutionTypes(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.dtypes = set()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if func is torch.ops.aten.convolution.default:
            self.dtypes.add(args[0].dtype)
        return func(*args, **(kwargs or {}))


def test_rounding_each_result_is_what_float16_does(script):
    torch.manual_seed(0)
    network = tiny.TinyMatting().eval()
    frames = np.random.default_rng(0).integers(0, 255, (4, 32, 48, 3), dtype=np.uint8)
    src = torch.stack([to_tensor(frame, "cpu") for frame in frames])
    with torch.no_grad():
        float32 = network.unroll(src[None]).pha[0]
        float16 = to_float16(network).unroll(src[None].half()).pha[0]
        with ConvolutionTypes() as seen:
            rounded = script("gpu.float16").matte_in_float16(network, src)
    assert seen.dtypes == {torch.float32}  # the mattes can't tell: on some CPUs they are equal
    assert (rounded - float16).abs().mean() < 0.3 * (float16 - float32).abs().mean()


@pytest.mark.usefixtures("_tiny_for_rvm")
def test_float16_is_compared_with_camera_noise(script, tmp_path, capsys):
    clip = write_noise(tmp_path / "clip.mp4", 6)
    script("gpu.float16", str(clip)).main()
    *_, mean = capsys.readouterr().out.strip().splitlines()
    distances = [float(cell) for cell in mean.split("|")[2:-1]]
    assert len(distances) == 4
    assert min(distances) > 0


def test_a_part_of_a_film_forgets_its_start(script, monkeypatch):
    joints = script("speed.joints")

    def matte_slowly(_, frames):
        alpha = torch.zeros(1, 8, 8)
        alphas = []
        for frame in frames:
            alpha = (alpha + frame.mean() / 255) / 2
            alphas.append(alpha)
        return torch.stack(alphas)

    monkeypatch.setattr(joints, "alpha_of", matte_slowly)
    frames = [np.full((8, 8, 3), 128, np.uint8)] * 4
    after_4, after_8, *_ = joints.compare_parts(None, frames)
    assert after_4 / after_8 == pytest.approx(2**4, rel=0.01)


def test_a_fade_spreads_a_jump_over_its_frames(script):
    joints = script("speed.joints")
    difference = torch.full((40, 1, 8, 8), 0.2)
    hard, faded = (joints.largest_jump(difference, share) for share in joints.SHARES.values())
    assert hard == pytest.approx(51)
    assert faded == pytest.approx(3)


@pytest.mark.usefixtures("_tiny_for_rvm")
def test_parts_are_compared_with_the_whole_film(script, tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("PTQ4VM_CACHE", str(tmp_path / "cache"))
    joints = script("speed.joints", str(write_noise(tmp_path / "clip.mp4", 6)))
    monkeypatch.setattr(joints, "STARTS", (2, 5))
    monkeypatch.setattr(joints, "AGES", (0, 4))
    joints.main()
    *_, largest = capsys.readouterr().out.strip().splitlines()
    at_once, later, hard, faded = (float(cell) for cell in largest.split("|")[2:-1])
    assert at_once > later >= 0
    assert hard >= faded >= 0


def test_the_foreground_of_the_official_file_has_its_channels_last(script):
    foreground = np.array([0.0, 0.2, 1.0], np.float32).reshape(1, 3, 1, 1)
    outputs = [foreground, np.ones((1, 1, 1, 1), np.float32), *[None] * 4]
    frame = np.zeros((1, 1, 3), np.uint8)
    colors, _, _ = script("speed.official_file")._matte(lambda _: outputs, [None] * 4, frame, None)
    assert colors.tolist() == [[[0, 51, 255]]]


def test_alpha_of_the_official_file_does_not_wrap_around(script):
    outputs = [np.array([[[[-0.03, 0.5, 1.03]]]], np.float32), *[None] * 4]
    frame = np.zeros((1, 3, 3), np.uint8)
    _, alpha, _ = script("speed.official_file")._matte(
        lambda feed: outputs, [None] * 4, frame, None
    )
    assert alpha.tolist() == [[0, 128, 255]]
