"""Tests of what a run measures of its exported models."""

import tiny
import torch
from pretend_device import pretend_gpus

from ptq4vm.pipeline.recipes.timing import time_on_gpu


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
