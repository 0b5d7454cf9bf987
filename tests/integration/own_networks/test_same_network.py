"""A user's network is the same one in every command, or the command says that it isn't."""

import re
import shlex
import sys
from pathlib import Path

import cv2
import numpy as np
import pytest
import tiny
import torch
from jobs import execute, refused, skip_report, stress
from skimage.data import astronaut

from ptq4vm import load_model
from ptq4vm.data import Videos
from ptq4vm.data.evaluation import EvaluationChunks
from ptq4vm.graph import probe
from ptq4vm.graph.probe import probes_match, take_probe
from ptq4vm.graph.teacher import make_teacher
from ptq4vm.models import float_network, registry
from ptq4vm.models.custom_network import open_network
from ptq4vm.phases import GACModule
from ptq4vm.results.run_folder import read_run
from ptq4vm.results.run_index import read_finished_run

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges"),
]
CODE = """
import torch
from torch import nn
from ptq4vm.models import from_module

class Net(nn.Module):
    def __init__(self, mean, gain):
        super().__init__()
        self.mean, self.gain = mean, gain
        self.layers = nn.Sequential(nn.Conv2d(3, 4, 1), nn.Conv2d(4, 1, 1))  # left random

    def forward(self, src):
        return 0.5 + self.gain * (9 * self.layers(src - self.mean)).sin()

    @classmethod
    def make(cls, mean=0.0, gain=0.5, seed=None):
        if seed is not None:
            torch.manual_seed(seed)
        return from_module(cls(mean, gain), (32, 48), name="ours", max_layers=1)

class Masked(Net):
    def forward(self, src, mask, state):
        state = torch.maximum(state, mask)
        return state * (0.5 + super().forward(src) / 2), state

def masked(use):
    states = lambda src: [torch.zeros_like(src[:, :1])]
    return from_module(Masked(0.0, 0.5), (32, 48), states=states, name="ours", mask=use)

def unexportable():
    return from_module(Net(0.0, 0.5), (32, 48), outputs=lambda x: x.cummax(2)[0], name="ours")
"""
DATA = "--data.root clips --data.num_sequences 2 --data.height 32 --data.width 48"
DATA += " --data.eval_frames 2 --data.settle 1"
FILE = "--config code/ours.yaml"
BIQ = f"fit --config fit/biq_w4a8.yaml {DATA} --data.steps_per_epoch 2 {FILE}"
GAC = "fit --config fit/gac_ofa_w4a4.yaml --model.checkpoint runs/biq_w4a8 --trainer.max_epochs 2"
GAC += f" {DATA} --data.steps_per_epoch 2 --data.batch_size 1 {FILE}"
QUANTIZE = f"quantize --recipe quick {DATA} --export false {FILE}"


@pytest.fixture(autouse=True)
def forget(tmp_path, monkeypatch, cache):
    """Write code and clips; return a function that makes this process like a new one."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    Path("code").mkdir()
    Path("code/ours.py").write_text(CODE)
    configure(mean=0.4)
    write_video("clips/a", 96)
    write_video("clips/held_out/b", 128)
    path, factories = [*sys.path], {**registry._FACTORIES}

    def be_new():
        monkeypatch.setattr(sys, "path", [*path])
        monkeypatch.setattr(registry, "_FACTORIES", {**factories})
        monkeypatch.setattr(registry, "_TRAINED", {})
        sys.modules.pop("ours", None)

    be_new()
    return be_new


def configure(path="Net.make", **arguments):
    Path("code/ours.yaml").write_text(
        f"network: {{class_path: ours.{path}, init_args: {arguments}}}"
    )


def write_video(folder, width):
    Path(folder).mkdir(parents=True)
    picture = cv2.resize(astronaut()[..., ::-1], (width, 96), interpolation=cv2.INTER_AREA)
    for number in range(6):
        cv2.imwrite(f"{folder}/{number}.png", np.roll(picture, number, 1))


def opened(path="Net.make", **arguments):
    sys.path.append(str(Path("code").resolve()))
    return float_network(open_network({"class_path": f"ours.{path}", "init_args": arguments}))


def run_printed(line, capsys, forget):
    """Run a job, and each command that it prints."""
    capsys.readouterr()
    assert execute(line) == 0
    commands = re.findall("ptq4vm ((?:matte|report) .*)", capsys.readouterr().out)
    assert commands
    for command in commands:
        forget()
        Path("alpha.mp4").unlink(missing_ok=True)
        command = re.sub("VIDEO|CLIP|masks.mp4", "clips/a", command)
        assert execute("", *shlex.split(command.replace("first.png", "clips/a/0.png"))) == 0
        assert "no frames" not in capsys.readouterr().out


def test_printed_commands_run_and_all_others_take_the_file(capsys, forget):
    for line in (BIQ, GAC, QUANTIZE):
        run_printed(line, capsys, forget)
    for line in (
        "export runs/gac_ofa_w4a4 --size 32x48 --out quantized.onnx",
        "export ours --size 32x48 --out float.onnx",
        "evaluate runs/gac_ofa_w4a4 --data clips/a",
        f"sensitivity {DATA}",
    ):
        forget()
        assert execute(f"{line} {FILE}") == 0
    forget()
    assert execute("fit --config runs/biq_w4a8/lightning_logs/version_0/config.yaml") == 0
    first, second = Path("runs/biq_w4a8").rglob("quantized.safetensors")
    assert first.read_bytes() == second.read_bytes()


def test_other_arguments_are_noticed_by_all_that_open_a_model(capsys):
    assert execute(BIQ) == 0
    (checkpoint,) = Path("runs").rglob("last.ckpt")
    for line in (
        GAC,
        f"{BIQ} --ckpt_path last",
        *(
            f"export {path} --size 32x48 --out a.onnx {FILE}"
            for path in ("runs/biq_w4a8", checkpoint)
        ),
        f"evaluate runs/biq_w4a8 --data clips/a {FILE}",
        f"benchmark runs/biq_w4a8@pytorch --size 32x48 {FILE}",
        f"adapt runs/biq_w4a8 clips/a {FILE}",
        f"web runs/biq_w4a8 --out page {FILE}",
    ):
        assert "other mattes" in refused(capsys, line, "--network.mean=0.41"), line
    assert "returns other weights" in refused(capsys, GAC, "--network.seed=1")
    assert load_model("runs/biq_w4a8").qconfig is not None, "a stored model needs no float weights"


def test_a_corrected_network_gets_a_new_run_and_new_float_mattes(monkeypatch):
    skip_report(monkeypatch.setattr)
    for options in ("--network.mean 0", "", "--output fresh --data.cache_dir empty"):
        assert execute(f"{QUANTIZE} {options}") == 0
    before, after, fresh = (
        read_finished_run(Path(name)).rows[1] for name in ("runs/quick", "runs/quick_2", "fresh")
    )
    assert before.fidelity != after.fidelity == fresh.fidelity


def test_other_kernels_give_the_same_probe(monkeypatch):
    monkeypatch.setattr("ptq4vm.graph.probe.callers_models", registry.list_models)
    network = load_model("rvm_mobilenetv3")
    with torch.backends.mkldnn.flags(enabled=False):
        other = take_probe(network)
    assert probes_match(take_probe(network), other)
    assert other["range"] == [0, 1]


@pytest.mark.parametrize("line", [BIQ, QUANTIZE])
def test_logits_are_refused_before_anything_is_written(line, capsys):
    assert "sigmoid" in refused(capsys, line, "--network.gain=10")
    assert not Path("runs").exists()


def test_a_slight_overshoot_works(capsys, forget):
    configure(gain=0.55)
    for line in (f"{BIQ} --model.qconfig.bits W8A8", GAC):
        run_printed(line, capsys, forget)
    assert read_run("runs/gac_ofa_w4a4/lightning_logs/version_0").rows[1].fidelity.mad < 20
    assert execute(f"matte clips/a --model ours --alpha mattes/ {FILE}") == 0
    src = torch.from_numpy(cv2.imread("clips/a/0.png")).flip(2).permute(2, 0, 1) / 255
    expected = float_network("ours").unroll(src[None, None]).pha.squeeze()
    assert expected.max() > 1.01 or expected.min() < -0.01
    written = cv2.imread(str(min(Path("mattes").glob("*.png"))), 0) / 255
    assert np.abs(written - expected.clamp(0, 1).numpy()).max() < 0.01


def test_a_fit_warns_if_its_model_cannot_be_exported():
    configure("unexportable")
    with pytest.warns(UserWarning, match="only in PyTorch.*cummax"):
        assert execute(BIQ) == 0


@pytest.mark.parametrize("use", ["first", stress("each")])
def test_a_model_with_a_mask_runs_on_plain_videos(use, capsys, forget, monkeypatch):
    configure("masked", use=use)
    found, losses = [], GACModule.losses

    def watch(phase, values, states, clips):
        found.append(bool(clips.teacher_pha.mean() >= clips.pha.mean() / 4))
        return losses(phase, values, states, clips)

    monkeypatch.setattr(GACModule, "losses", watch)
    for line in (BIQ, f"{GAC} --model.vary 1", QUANTIZE):
        run_printed(line, capsys, forget)
    assert found == [True] * 4


@pytest.mark.usefixtures("_no_report")
def test_a_model_with_a_mask_is_scored_on_held_out_scenes():
    configure("masked", use="each")
    for name, width in (("user_clips/c", 98), ("user_clips/d", 100)):
        write_video(f"clips/{name}", width)
    for name, width in (("x", 102), ("y", 104)):
        write_video(f"clips/backgrounds/train/{name}", width)
    assert execute(f"{QUANTIZE} --data.source CutOuts --data.held_out [d,y*]") == 0
    assert read_finished_run(Path("runs/quick")).rows[1].held_out is not None


@pytest.mark.parametrize("frames", [4, 6])
def test_a_first_mask_is_not_taken_from_a_fade(frames):
    cv2.imwrite("clips/a/0.png", cv2.imread("clips/a/0.png") // 255)
    chunks = EvaluationChunks(Videos("clips/a").open(), chunk=25, frames=frames)
    assert chunks.find_people(make_teacher(opened("masked", use="first"))) == {0: frames // 2}
    assert len(chunks[0].src) == 6 - frames // 2


class Noisy(tiny.TinyMatting):
    name = "noisy"

    def initial_state(self, src):
        return tuple(x + 0.1 * torch.randn_like(x) for x in super().initial_state(src))


def test_a_probe_depends_on_neither_random_numbers_nor_the_callers_precision(monkeypatch):
    monkeypatch.setitem(registry._FACTORIES, "noisy", Noisy)
    network = Noisy().eval()
    expected, state = take_probe(network), torch.get_rng_state()
    assert expected is not None
    torch.set_float32_matmul_precision("medium")
    try:
        with torch.autocast("cpu"):
            assert take_probe(network) == expected
    finally:
        torch.set_float32_matmul_precision("highest")
    assert torch.equal(torch.get_rng_state(), state)


def test_block_reconstruction_probes_the_float_network_and_its_result_once(monkeypatch):
    measured, measure = [], probe._measure
    monkeypatch.setattr(probe, "_measure", lambda *args: measured.append(0) or measure(*args))
    assert execute(BIQ) == 0
    assert len(measured) == 2
