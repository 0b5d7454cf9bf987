"""Tests of what a run measures of its exported models."""

import tiny
import torch
from pretend_device import pretend_gpus

from ptq4vm.pipeline.timing import add_speeds, time_on_gpu
from ptq4vm.results.rows import read_speeds
from ptq4vm.types import Speed


def test_the_float_model_is_timed_on_the_gpu(tmp_path):
    torch.manual_seed(0)
    model = tiny.TinyMatting().eval()
    assert time_on_gpu(model, tmp_path / "gpu" / "float", (64, 96)) == []
    with pretend_gpus():
        (speed,) = time_on_gpu(model, tmp_path / "gpu" / "float", (64, 96))
    assert speed.runtime == "pytorch on Pretended GPU"
    assert 0 < speed.median_ms <= speed.p90_ms
    assert model.runs_on.type == "cpu"


def test_speed_is_measured_only_on_a_gpu_that_pytorch_can_use(tmp_path):
    model = tiny.TinyMatting().eval()
    with pretend_gpus(1, old=[0]):
        assert time_on_gpu(model, tmp_path / "float", (32, 48)) == []


def test_the_float_model_stays_first_when_it_is_timed_with_a_later_file(tmp_path):
    def timed(*names):
        return [Speed(name, "", "openvino", "", 1.0, 10.0, 11.0, 100.0, 1.0) for name in names]

    add_speeds(tmp_path / "speed.json", timed("float", "w4a8"), (32, 48))
    add_speeds(tmp_path / "speed.json", timed("float", "w8a8"), (32, 48))
    speeds = read_speeds(tmp_path / "speed.json")
    assert [speed.model for speed in speeds] == ["float", "w4a8", "w8a8"]
