"""Each way to start processes, in a new interpreter without the thread limits of conftest.py."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import tiny
from jobs import SMALL, flags, write_clips, write_recipe
from lightning.fabric.plugins.environments.lightning import find_free_network_port

from ptq4vm.results.run_index import read_finished_run

pytestmark = [
    pytest.mark.stress,
    pytest.mark.skipif(sys.platform != "linux", reason="forks are safe on Linux alone"),
]
SCRIPT = Path(__file__).with_name("threaded_fit.py")


@pytest.fixture(autouse=True)
def _default_threads(tmp_path, monkeypatch):
    monkeypatch.delenv("OMP_NUM_THREADS")
    monkeypatch.delenv("OPENBLAS_NUM_THREADS")
    monkeypatch.setenv("PYTHONPATH", str(SCRIPT.parents[2]), prepend=os.pathsep)
    monkeypatch.chdir(tmp_path)
    write_clips(tmp_path)


def run_python(*words):
    with subprocess.Popen([sys.executable, *words], start_new_session=True) as process:
        try:
            return process.wait(timeout=300)
        finally:
            if process.poll() is None:  # it hangs, and so do the processes that it started
                os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.parametrize("words", ["ddp_notebook 1 2", "ddp_spawn 1", "ddp 2"])
def test_a_fit_ends_with_its_results(words):
    assert run_python(SCRIPT, *words.split()) == 0


def torchrun():
    options = flags(nproc_per_node=2, master_addr="127.0.0.1", master_port=find_free_network_port())
    return ["-m", "torch.distributed.run", *options]


def test_a_fit_under_torchrun_ends_with_its_results():
    assert run_python(*torchrun(), SCRIPT, "ddp", "2") == 0


@pytest.mark.parametrize("launcher", ["lightning", "torchrun"])
def test_quantize_runs_two_rows_in_two_processes(launcher):
    program = "import sys, jobs, tiny, torch; torch.set_num_threads(4); "
    program += "sys.exit(jobs.program_without_report(*sys.argv))"
    Path("program.py").write_text(program)  # Lightning starts the other process from a file
    job = flags(network="tiny", data="builtin", recipe=write_recipe(Path("two.yaml")), output="run")
    job += flags("model.", weights=tiny.save_weights(Path("tiny.safetensors")))
    job += flags("data.", **SMALL, steps_per_epoch=1, cache_dir="cache")
    job += flags("trainer.", accelerator="cpu", devices=2)
    start = torchrun() if launcher == "torchrun" else []
    assert run_python(*start, "program.py", "quantize", *job) == 0
    fits = read_finished_run(Path("run")).fits.values()
    assert [fit.settings["fit"]["processes"] for fit in fits] == [2, 2]
