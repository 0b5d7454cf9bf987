"""Tests of how the processes of a run are started."""

import os
import subprocess
import sys
from datetime import timedelta

import pytest
import torch
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import DDPStrategy
from torch import nn

from ptq4vm.errors import PTQ4VMError
from ptq4vm.models import from_module, registry
from ptq4vm.pipeline.run.resume import as_json
from ptq4vm.pipeline.run.trainers import Trainers, can_fork, fork_ranks

TWO_CYCLES = """
import gc, os
from ptq4vm.pipeline.run.trainers import fork_ranks

class Cycle:
    def __init__(self, name):
        self.name, self.itself, self.write = name, self, os.write

    def __del__(self):
        self.write(1, self.name + b" ")

gc.disable()
Cycle(b"garbage")
alive = Cycle(b"alive")
fork_ranks(2)
"""


def test_processes_are_not_forked_once_a_network_has_run(monkeypatch):
    monkeypatch.setattr(registry, "_FACTORIES", dict(registry._FACTORIES))
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    monkeypatch.setattr(os, "fork", lambda: 1 / 0)
    from_module(nn.Conv2d(3, 1, 1), (32, 48), name="has_run")
    fork_ranks(2)  # a fork would wait forever for the threads with which torch computed
    assert "LOCAL_RANK" not in os.environ


@pytest.mark.slow
@pytest.mark.skipif(not can_fork(), reason="needs Linux without a GPU")
def test_a_forked_rank_frees_its_objects_at_exit_but_not_its_parents_garbage():
    output = subprocess.check_output([sys.executable, "-c", TWO_CYCLES], text=True, timeout=120)
    assert output.split() == ["garbage", "alive", "alive"]


@pytest.mark.skipif(torch.accelerator.is_available(), reason="needs a machine without a GPU")
def test_a_missing_gpu_is_an_error_for_the_user():
    with pytest.raises(PTQ4VMError, match="gpu"):
        Trainers({"accelerator": "gpu"})


def test_half_precision_is_refused_before_the_data_are_prepared():
    with pytest.raises(PTQ4VMError, match="16-mixed"):
        Trainers({"precision": "16-mixed"})


def test_a_strategy_object_gives_its_timeout_to_the_launch_and_to_each_trainer(tmp_path):
    timeout = timedelta(hours=3)
    options = {"accelerator": "cpu", "devices": 2, "strategy": DDPStrategy(timeout=timeout)}
    trainers = Trainers(options)
    made = [trainers._fabric(), trainers.make(tmp_path, []), trainers.make(tmp_path, [])]
    assert [each.strategy._timeout for each in made] == [timeout] * 3
    with pytest.raises(PTQ4VMError, match="ddp_spawn"):
        Trainers(options | {"strategy": DDPStrategy(start_method="spawn")})


def test_a_logger_is_recorded_by_its_class(tmp_path):
    recorded = as_json({"logger": CSVLogger(tmp_path), "save_dir": tmp_path})
    assert recorded["logger"].endswith(".CSVLogger")
    assert recorded["save_dir"] == str(tmp_path)
