"""Tests of the scripts in benchmarks/ that run networks."""

import json
import os
import re
import sys
from pathlib import Path

import numpy as np
import pytest
import tiny
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from ptq4vm.deploy import export_onnx
from ptq4vm.deploy.backends import to_float16, to_tensor
from ptq4vm.models import create_model, registry
from ptq4vm.video import open_frames, open_writer


def write_noise(path, frames):
    with open_writer(path, (48, 64)) as writer:
        for image in np.random.default_rng(0).integers(0, 255, (frames, 48, 64, 3), dtype=np.uint8):
            writer.write(image)
    return path


@pytest.mark.usefixtures("official_weights", "_tiny_for_rvm", "_forked_benchmarks")
@pytest.mark.stress
def test_all_are_timed_and_printed(script, capsys, tmp_path, monkeypatch):
    line = f"--tables networks --rounds 2 --threads 1 --output {tmp_path}/bench"
    speed = script("speed", line)
    monkeypatch.setattr(speed, "SIZES", {"64x96": (64, 96, 0.5)})
    speed.main()
    printed = capsys.readouterr().out
    names = ["PyTorch float", "ONNX Runtime float", "OpenVINO W8A8, ours"]
    names.append("OpenVINO W8A8, ours, alpha alone")
    assert all(f"| {name} |" in printed for name in names)
    rows = json.loads((tmp_path / "bench" / "64x96" / "speed.json").read_text())["rows"]
    runtimes = {row["model"]: row["runtime"] for row in rows}
    assert runtimes["OpenVINO float"] == "openvino"
    assert runtimes["ONNX Runtime float"] == "onnxruntime"
    layers = {row["model"]: row["layers"] for row in rows}
    assert (layers["PyTorch float"], layers["ONNX Runtime float"]) == ("", "4 float32")
    assert re.fullmatch(r"4 int8( \(VNNI\)| \(AVX2\))?", layers["OpenVINO W8A8, ours"])


def test_a_process_is_measured_without_its_parent(script, tmp_path):
    clips = script("clips")
    unused = np.ones(25_000_000)
    cost = clips.measure_process([sys.executable, "-c", "x = b'1' * 100_000_000"], tmp_path)
    assert 0.1 < cost.peak_gb < unused.nbytes / 1e9
    assert cost.cpu_seconds > 0
    with pytest.raises(SystemExit, match="status 3: wrong"):
        clips.measure_process(
            [sys.executable, "-c", "import sys; print('wrong', file=sys.stderr); sys.exit(3)"],
            tmp_path,
        )


@pytest.mark.usefixtures("official_weights")
def test_clips_are_matted_one_by_one_and_together(script, capsys, monkeypatch):
    speed = script("speed", "--tables folder --frames 5")
    clips = sys.modules["clips"]

    def measure(command, cache):
        source = Path(command[len(clips.MATTE)])
        paths = [*source.iterdir()] if source.is_dir() else [source]
        assert all(open_frames(path).num_frames == 5 for path in paths)
        assert [path.parent.name for path in cache.rglob("*.onnx")] == ["weights"]
        return clips.Cost(2, 1 + 8 * ("pytorch" in command), 3)

    monkeypatch.setattr(clips, "measure_process", measure)
    monkeypatch.setattr(clips, "FOLDER_SIZE", (48, 64))
    speed.main()
    printed = capsys.readouterr().out
    _, _, *rows = [line for line in printed.splitlines() if line.startswith("|")]
    speeds = [float(row.split("|")[-2]) for row in rows]
    assert speeds == [pytest.approx(10 / 18, abs=0.01), 5, 10]


@pytest.mark.usefixtures("official_weights")
def test_matting_is_timed_next_to_a_minimal_script(script, capsys, monkeypatch):
    speed = script("speed", "--tables matting")
    clips = sys.modules["clips"]

    def measure(command, cache):
        seconds = 3
        if "pytorch" in command:
            seconds = 9
        elif any(Path(word).name == "lean_matte.py" for word in command):
            seconds = 2
        return clips.Cost(seconds, 1, 0.5)

    monkeypatch.setattr(clips, "measure_process", measure)
    monkeypatch.setattr(clips, "MATTED", {"5 frames": (5, (48, 64))})
    speed.main()
    printed = capsys.readouterr().out
    rows = [line.strip("| ").split(" | ") for line in printed.splitlines()]
    ratios = {row[1]: row[3] for row in rows if len(row) == 5 and row[0] == "5 frames"}
    assert ratios["script"] == "1.00"
    assert ratios["float"] == "1.50"
    assert ratios["float in PyTorch"] == "4.50"


@pytest.mark.usefixtures("official_weights")
def test_calibration_is_timed_on_little_and_much_footage(script, capsys, monkeypatch):
    speed = script("speed", "--tables footage")
    clips = sys.modules["clips"]

    def measure(command, cache):
        videos = Path(command[command.index("--data") + 1])
        frames = sum(len(list(open_frames(path))) for path in videos.iterdir())
        return clips.Cost(2, frames, 3)

    monkeypatch.setattr(clips, "measure_process", measure)
    monkeypatch.setattr(clips, "FOOTAGE", {"two films": (2, 3, (32, 48))})
    speed.main()
    printed = capsys.readouterr().out
    assert "| two films | 48×32 | 600 | 3.0 |" in printed


def test_the_memory_of_a_worker_stands_in_the_document(script, document, tmp_path, monkeypatch):
    text = document("service.md", "memory")
    model = export_onnx(create_model("tiny"), 48, 64, tmp_path / "tiny.onnx")
    benchmark = script("service_memory", str(model))
    monkeypatch.setattr(benchmark, "SIZES", [(48, 64)])
    benchmark.main()
    assert re.search(r"\| 64×48 \| 0\.[1-9] \| 0\.[1-9] \|", text.read_text())


@pytest.mark.parametrize(("free", "runs"), [(None, 1), (10**9, 1), (30 * 10**9, 3), (10**12, 16)])
def test_runs_side_by_side_fit_into_memory(free, runs, script, monkeypatch):
    common = script("common")
    monkeypatch.setattr(common, "CORES", 16)
    monkeypatch.setattr(common, "available_memory", lambda: free)
    assert common.runs_at_a_time() == runs


def test_both_phases_are_timed_and_compared(script, tmp_path, capsys):
    line = "--network tiny --size 48x32 --frames 2 --sequences 2 --rounds 1 --block-steps 2 "
    line += "--gac-steps 2 --output "
    script("calibration", f"{line}{tmp_path}/before.json").main()
    line += f"{tmp_path}/after.json --against {tmp_path}/before.json"
    script("calibration", line).main()
    times = json.loads((tmp_path / "after.json").read_text())
    assert list(times["blocks"]) == ["encoder", "recurrent", "head"]
    assert 0 < times["block_step"]["wall"] < times["fit"]["wall"]
    assert times["gac_step"]["cpu"] > 0
    assert "times faster" in capsys.readouterr().out


@pytest.mark.stress
def test_a_network_of_ones_own_is_measured(script, tmp_path, capsys, cache, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    monkeypatch.setenv("PYTHONPATH", os.environ.get("PYTHONPATH", ""))  # the script adds to it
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
    script("all_networks", f"{line} --peers minmax_7bit dynamic").main()
    rows = re.findall(r"\| measured \| (.*) \| .* \| (.*) \| .* \|.*\|", capsys.readouterr().out)
    errors = [float(error) for _, error in rows]
    assert [name for name, _ in rows][:2] == ["– (float)", "ptq4vm, `nearest`"]
    assert len(errors) == 4
    assert errors[0] == 0 < max(errors) < 10


def test_rows_are_scored_on_other_people_once(script, tmp_path, monkeypatch):
    clip = tmp_path / "others" / "clip.mp4"
    clip.parent.mkdir()
    write_noise(clip, 3)
    results = script("results")
    torch.manual_seed(0)
    network = create_model("tiny").eval()
    opened = []

    def load_model(name):
        opened.append(name)
        return network

    monkeypatch.setattr(results, "load_model", load_model)
    row = tmp_path / "w8a8-0" / "w8a8" / "biq"
    for _ in range(2):
        folder = results.score_others({"w8a8-0": row}, clip.parent, tmp_path / "runs")
    assert opened == ["rvm_mobilenetv3", row.with_suffix(".safetensors"), "rvm_mobilenetv3"]
    distances = {}
    for name in ("noise", "w8a8-0"):
        frames = json.loads((folder / f"{name}.frames.json").read_text())
        distances[name] = frames["others/clip.mp4"]["mad_to_float"]
    rounding = 1e3 / 65535  # of the float network's alpha
    assert distances["w8a8-0"] == pytest.approx([0, 0, 0], abs=rounding)
    assert len(distances["noise"]) == 3
    assert min(distances["noise"]) > rounding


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
            rounded = script("gpu_float16").matte_in_float16(network, src)
    assert seen.dtypes == {torch.float32}  # the mattes can't tell: on some CPUs they are equal
    assert (rounded - float16).abs().mean() < 0.3 * (float16 - float32).abs().mean()


@pytest.mark.usefixtures("_tiny_for_rvm")
def test_float16_is_compared_with_camera_noise(script, tmp_path, capsys):
    clip = write_noise(tmp_path / "clip.mp4", 6)
    script("gpu_float16", str(clip)).main()
    *_, mean = capsys.readouterr().out.strip().splitlines()
    distances = [float(cell) for cell in mean.split("|")[2:-1]]
    assert len(distances) == 4
    assert min(distances) > 0


def test_a_part_of_a_film_forgets_its_start(script, monkeypatch):
    joints = script("joints")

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
    joints = script("joints")
    difference = torch.full((40, 1, 8, 8), 0.2)
    hard, faded = (joints.largest_jump(difference, share) for share in joints.SHARES.values())
    assert hard == pytest.approx(51)
    assert faded == pytest.approx(3)


@pytest.mark.usefixtures("_tiny_for_rvm")
def test_parts_are_compared_with_the_whole_film(script, tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("PTQ4VM_CACHE", str(tmp_path / "cache"))
    joints = script("joints", str(write_noise(tmp_path / "clip.mp4", 6)))
    monkeypatch.setattr(joints, "STARTS", (2, 5))
    monkeypatch.setattr(joints, "AGES", (0, 4))
    joints.main()
    *_, largest = capsys.readouterr().out.strip().splitlines()
    at_once, later, hard, faded = (float(cell) for cell in largest.split("|")[2:-1])
    assert at_once > later >= 0
    assert hard >= faded >= 0


def test_alpha_of_the_official_file_does_not_wrap_around(script):
    outputs = [np.array([[[[-0.03, 0.5, 1.03]]]], np.float32)]
    frame = np.zeros((1, 3, 3), np.uint8)
    _, alpha, _ = script("official_file")._matte(lambda feed: outputs, [None] * 4, frame, None)
    assert alpha.tolist() == [[0, 128, 255]]
