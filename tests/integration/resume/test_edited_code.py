"""Jobs whose custom classes have changed since they were started."""

import importlib
import sys
from pathlib import Path

import pytest
import tiny
from jobs import SMALL, execute, flags, refused
from slurm import use_slurm

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges", "_no_report"),
]
CODE = """
from pathlib import Path
from ptq4vm.phases import Solver

class Shrunk(Solver):
    def codes(self, weight, hessian, grid):
        if Path("stop").exists():
            Path("stop").unlink()
            raise KeyboardInterrupt
        return super().codes(weight * {factor}, hessian, grid)
"""
OPTIONS = "--network tiny --model.weights tiny.pth --model.solver mine.Shrunk "
OPTIONS += " ".join(flags("data.", **SMALL, settle=1, steps_per_epoch=1))
FIT = f"fit --config fit/biq_w8a8.yaml {OPTIONS} --trainer.limit_val_batches 0"
QUANTIZE = f"quantize --data builtin {OPTIONS}"


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch, cache):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    tiny.save_weights(Path("tiny.pth"))


@pytest.fixture
def write():
    """Return a function that writes the user's file before a new job starts."""

    def write_solver(factor=0.9):
        Path("mine.py").write_text(CODE.format(factor=factor))
        sys.modules.pop("mine", None)
        importlib.invalidate_caches()

    write_solver()
    return write_solver


def stop(line):
    Path("stop").touch()
    assert execute(line) == 130


def test_a_stopped_fit_resumes_only_with_the_same_code(write, capsys):
    stop(FIT)
    write(0.8)
    assert "Shrunk" in refused(capsys, f"{FIT} --ckpt_path=last")
    write()
    assert execute(f"{FIT} --ckpt_path=last") == 0
    assert "Resuming from" in capsys.readouterr().out


@pytest.mark.parametrize("is_edited", [False, True])
def test_a_stopped_row_resumes_only_with_the_same_code(is_edited, write, capsys):
    stop(f"{QUANTIZE} --output run")
    write(0.8 if is_edited else 0.9)
    assert execute(f"{QUANTIZE} --output run") == 0
    said = " ".join("".join(capsys.readouterr()).split())
    assert ("is fitted again: the code of Shrunk has changed" in said) == is_edited
    assert ("Resuming from" in said) != is_edited


def test_a_finished_run_is_reused_only_with_the_same_code(write):
    for factor, runs in ((0.9, 1), (0.9, 1), (0.8, 2)):
        write(factor)
        assert execute(QUANTIZE) == 0
        assert len(list(Path("runs").rglob("version_*/quantized.safetensors"))) == runs


def test_a_requeued_job_repeats_its_finished_fit_only_after_an_edit(write, monkeypatch):
    use_slurm(monkeypatch, "")
    assert execute(FIT) == 0
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert execute(FIT) == 0
    assert len(list(Path("runs").rglob("quantized.safetensors"))) == 1
    write(0.8)
    assert execute(FIT) == 0
    assert len(list(Path("runs").rglob("quantized.safetensors"))) == 2
