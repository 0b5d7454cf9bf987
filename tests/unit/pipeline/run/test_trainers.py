"""Tests of how the processes of a run are started."""

import os

import pytest
from lightning.pytorch.loggers import CSVLogger
from torch import nn

from ptq4vm.errors import PTQ4VMError
from ptq4vm.models import from_module, registry
from ptq4vm.pipeline.run.resume import as_json
from ptq4vm.pipeline.run.trainers import Trainers, fork_ranks


def test_processes_are_not_forked_once_a_network_has_run(monkeypatch):
    monkeypatch.setattr(registry, "_FACTORIES", dict(registry._FACTORIES))
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    monkeypatch.setattr(os, "fork", lambda: 1 / 0)
    from_module(nn.Conv2d(3, 1, 1), (32, 48), name="has_run")
    fork_ranks(2)  # a fork would wait forever for the threads with which torch computed
    assert "LOCAL_RANK" not in os.environ


def test_half_precision_is_refused_before_the_data_are_prepared():
    with pytest.raises(PTQ4VMError, match="16-mixed"):
        Trainers({"precision": "16-mixed"})


def test_a_logger_is_recorded_by_its_class(tmp_path):
    recorded = as_json({"logger": CSVLogger(tmp_path), "save_dir": tmp_path})
    assert recorded["logger"].endswith(".CSVLogger")
    assert recorded["save_dir"] == str(tmp_path)
