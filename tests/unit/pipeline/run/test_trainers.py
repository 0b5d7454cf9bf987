"""Tests of how the processes of a run are started."""

from datetime import timedelta

import pytest
import torch
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import DDPStrategy

from ptq4vm.errors import PTQ4VMError
from ptq4vm.pipeline.run.resume import as_json
from ptq4vm.pipeline.run.trainers import Trainers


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
