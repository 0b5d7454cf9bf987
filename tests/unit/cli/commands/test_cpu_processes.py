"""Tests of the number of processes that `ptq4vm quantize` starts on a CPU."""

import json
import sys
from types import SimpleNamespace

import pytest
import torch

from ptq4vm.cli.commands.quantize_job import _cpu_processes


@pytest.fixture(autouse=True)
def two_cores(monkeypatch):
    monkeypatch.setattr(torch, "get_num_threads", lambda: 2)
    monkeypatch.setattr(sys, "argv", ["ptq4vm", "quantize"])
    monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)
    monkeypatch.setattr("ptq4vm.pipeline.run.trainers.has_copied_models", lambda: False)
    for name in ("LOCAL_RANK", "WORLD_SIZE", "TORCHELASTIC_RUN_ID"):
        monkeypatch.delenv(name, raising=False)


def test_the_command_starts_a_second_process_where_there_is_a_core(monkeypatch):
    assert _cpu_processes(None, 16) == 2
    monkeypatch.setattr(torch, "get_num_threads", lambda: 1)
    assert _cpu_processes(None, 16) == 1


def test_a_single_sequence_stays_in_one_process():
    assert _cpu_processes(None, 1) == 1


@pytest.mark.parametrize(("devices", "expected"), [(2, 2), (1, 1), ("auto", 1)])
def test_a_run_goes_on_with_as_many_as_it_was_begun(tmp_path, devices, expected):
    (tmp_path / "settings.json").write_text("{}")
    (tmp_path / "run.json").write_text(json.dumps({"trainer": {"devices": devices}}))
    assert _cpu_processes(tmp_path, 16) == expected


def test_another_program_is_not_started_again(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["ipykernel_launcher.py", "-f", "kernel.json"])
    assert _cpu_processes(tmp_path, 16) == 1
    test_a_run_goes_on_with_as_many_as_it_was_begun(tmp_path, 2, 1)


def test_other_processes_follow_the_first(tmp_path, monkeypatch):
    monkeypatch.setenv("LOCAL_RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert _cpu_processes(tmp_path, 16) == 2
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "1")
    assert _cpu_processes(tmp_path, 16) == 1


def test_one_process_runs_on_other_systems(monkeypatch):
    monkeypatch.setattr("ptq4vm.pipeline.run.trainers.sys", SimpleNamespace(platform="win32"))
    assert _cpu_processes(None, 16) == 1


def test_one_process_runs_on_the_cpu_of_a_machine_with_a_gpu(monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    assert _cpu_processes(None, 16) == 1
