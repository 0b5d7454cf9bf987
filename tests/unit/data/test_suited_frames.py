"""Calibration and scoring follow the float network's state and downsample ratio."""

import math

import pytest
import torch
from layouts import make_flow, shot, write_all
from lightning import Trainer
from tiny import TinyMatting
from torch import nn

from ptq4vm import VideoMattingDataModule, load_model
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import settling
from ptq4vm.graph.teacher import make_teacher
from ptq4vm.models import register_model
from ptq4vm.models.base import Block, MattingModel


@register_model("running_mean")
class RunningMean(MattingModel):
    """After t frames, the state is 1 - decay^t of the red channel. One of 31 channels reads it."""

    name = "running_mean"

    def __init__(self, decay=0.97, gain=None, downsample_ratio=1.0):
        super().__init__()
        self.decay, self.gain = decay, gain or 1 - decay
        self.head = nn.Conv2d(31, 1, 1)

    def initial_state(self, src):
        return (torch.zeros_like(src[:, :1]),)

    def blocks(self):
        def matte(src, state):
            state = self.decay * state + self.gain * src[:, :1]
            return src, self.head(torch.cat([src] * 10 + [state], 1)).sigmoid(), state

        return (Block("head", ("src",), ("fgr", "pha"), matte, ("head",), state=0),)


def make_data(tmp_path, **options):
    for seed, name in enumerate(["a", "held_out/b"]):
        write_all(tmp_path / "clips" / f"{name}.avi", shot(seed, 200))
    options = {"num_sequences": 2, "seq_length": 2, "height": 32, "width": 48, **options}
    return VideoMattingDataModule(tmp_path / "clips", cache_dir=tmp_path / "cache", **options)


@pytest.mark.parametrize("decay", [0.9, 0.97, 0.99])
def test_a_running_mean_settles_as_its_formula_says(decay):
    frames = settling.settling_frames(RunningMean(decay))
    assert math.log(0.03, decay) < frames < math.log(0.005, decay)


def test_a_quick_state_needs_no_more_frames():
    torch.manual_seed(0)
    assert settling.settling_frames(RunningMean(0.5)) == 0
    assert settling.settling_frames(TinyMatting()) == 0


@pytest.mark.slow
def test_rvm_settles_quickly():
    assert settling.settling_frames(load_model("rvm_mobilenetv3")) == 0


def test_a_slow_state_is_warmed_up_and_scored(tmp_path):
    data = make_data(tmp_path, settle=3, eval_frames=8)
    data.setup("fit")
    before = data.fingerprint()
    teaching = make_teacher(RunningMean()), make_flow()[0]
    data.attach(*teaching)
    assert data.evaluation_set.num_frames == 8  # as stated, until a job scores
    data.add_references(teaching[0])
    sequences = [data.calibration_set[number] for number in range(2)]
    grown = sorted(float(x.first_state[0].mean() / x.src[:, 0].mean()) for x in sequences)
    assert grown == pytest.approx([0, 1], abs=0.03)
    assert 1 - 0.97**data.evaluation_set.num_frames > 0.97
    assert data.fingerprint() == before


def test_a_fit_scores_a_slow_state(tmp_path):
    data = make_data(tmp_path, settle=3, eval_frames=8)
    data.trainer = Trainer(accelerator="cpu", logger=False)
    data.attach(make_teacher(RunningMean()), make_flow()[0])
    assert 1 - 0.97**data.evaluation_set.num_frames > 0.97


def test_an_evaluation_keeps_a_stated_number_of_frames(tmp_path):
    for frames, expected in ((8, range(8, 9)), (None, range(160, 201))):
        data = make_data(tmp_path, eval_frames=frames)
        data.attach(make_teacher(RunningMean()))
        assert data.evaluation_set.num_frames in expected


def test_an_unbounded_state_needs_a_stated_length(tmp_path, monkeypatch):
    monkeypatch.setattr(settling, "MOST_FRAMES", 128)
    teacher = make_teacher(RunningMean(decay=1.0, gain=1.0))
    with pytest.raises(PTQ4VMError, match=r"data\.settle"):
        make_data(tmp_path).attach(teacher, make_flow()[0])
    data = make_data(tmp_path, settle=100)
    data.attach(teacher, make_flow()[0])
    assert max(data.calibration_set[number].first_state[0].max() for number in range(2)) > 20


@pytest.mark.parametrize(
    ("size", "ratio", "expected"),
    [
        ((32, 48), 1.0, (32, 48)),
        ((32, 48), 0.25, (128, 192)),
        ((216, 384), 0.5, (288, 512)),
        ((360, 640), 0.5, (360, 640)),
    ],
)
def test_the_body_sees_frames_of_a_useful_size(tmp_path, size, ratio, expected):
    data = make_data(tmp_path, height=size[0], width=size[1], num_sequences=1)
    data.setup("fit")
    data.attach(make_teacher(TinyMatting(downsample_ratio=ratio)), make_flow()[0])
    assert data.calibration_set[0].src.shape[-2:] == expected
