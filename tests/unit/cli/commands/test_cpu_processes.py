"""Tests of the number of processes that `ptq4vm quantize` starts on a CPU."""

import json

import pytest

from ptq4vm.cli.commands.quantize_job import _cpu_processes


def test_a_new_run_has_one_process_like_a_fit():
    assert _cpu_processes(None) == 1


@pytest.mark.parametrize(("devices", "expected"), [(2, 2), (1, 1), ("auto", 1)])
def test_a_run_resumes_with_as_many_as_it_had(tmp_path, monkeypatch, devices, expected):
    (tmp_path / "settings.json").write_text("{}")
    (tmp_path / "run.json").write_text(json.dumps({"trainer": {"devices": devices}}))
    assert _cpu_processes(tmp_path) == expected
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "1")  # torchrun has started the processes
    assert _cpu_processes(tmp_path) == 1
