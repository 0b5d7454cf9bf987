"""Tests of benchmarks/gpu in its smallest form, on a pretended GPU."""

import json
import os
import signal
import sys
from argparse import Namespace
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

import pytest
import tiny
import torch
from jobs import SMALL, execute, flags, skip_report
from networks import calibrated
from pretend_device import pretend_gpus

from ptq4vm.graph import save_quantized
from ptq4vm.quantizers import QConfig

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


@pytest.fixture
def gpu(script, tmp_path, monkeypatch):
    """Return the script, whose parts are few and small, and run in this process."""
    weights = tiny.save_weights(tmp_path / "tiny.safetensors")
    line = f"--sizes 192x320 --network tiny --weights {weights} --output {tmp_path}/gpu"
    parts = script("gpu.parts")
    speed = script("gpu.speed")
    gpu = script("gpu.__main__", line)
    monkeypatch.setenv("PTQ4VM_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("ptq4vm.quantizers.observers._STEPS", 2)
    monkeypatch.setattr(speed, "WARMUP", 2)
    monkeypatch.setattr("ptq4vm.types.CUDA_FORMAT", torch.contiguous_format)  # the script sets it
    skip_report(monkeypatch.setattr)

    def list_parts(*arguments):
        every = parts.list_parts(*arguments)
        short, _ = every["w8a8"].commands
        return {
            "broken": parts.Part([("-m", "ptq4vm", "matte", "missing.mp4", "--alpha=a.mp4")]),
            "two-gpus": every["two-gpus"],
            "speed-192x320": every["speed-192x320"],
            "w8a8": parts.Part([(*short, *flags("data.", **SMALL, settle=0))]),
        }

    def run_process(arguments, log, seconds):
        with log.open("a") as out, redirect_stdout(out), redirect_stderr(out):
            if arguments[1] == "ptq4vm":
                return execute("", *arguments[2:])
            with monkeypatch.context() as patch:
                patch.setattr(sys, "argv", [*arguments[1:], "--frames=2"])
                return speed.main() or 0

    monkeypatch.setattr(gpu, "list_parts", list_parts)
    monkeypatch.setattr(gpu, "run_process", run_process)
    yield gpu
    torch.backends.cudnn.allow_tf32 = True  # the script ends with other settings
    torch.backends.cudnn.benchmark = False


def read_results(folder):
    (path,) = folder.glob("gpu/*/gpu.json")
    return json.loads(path.read_text())


@pytest.mark.stress
def test_each_part_is_run_and_a_broken_one_stops_no_other(gpu, tmp_path, capsys):
    with pretend_gpus():
        assert gpu.main() == 1
    printed = capsys.readouterr().out
    results = read_results(tmp_path)
    errors = {name: part["error"] for name, part in results["parts"].items()}
    assert "missing.mp4" in errors.pop("broken")
    assert errors == {"speed-192x320": None, "w8a8": None}
    assert results["left_out"] == ["two-gpus"]
    assert "GPUs: two-gpus" in printed
    rows = {row["name"]: row for row in results["parts"]["speed-192x320"]["rows"]}
    distances = [row["alpha's distance"] for name, row in rows.items() if "channels" in name]
    assert distances[0] == 0 < distances[-1]
    assert "| 192x320, whole command, float16 |" in printed


def test_a_whole_fit_is_timed_by_part_next_to_another_checkout(script, tmp_path, monkeypatch):
    weights = tiny.save_weights(tmp_path / "tiny.safetensors")
    options = [*flags("data.", **SMALL, steps_per_epoch=6), f"--model.weights={weights}"]
    line = f"--fits biq_w8a8 --against {Path(tiny.__file__).parents[1]} --model.network=tiny"
    fits = script("gpu.fits", f"{line} --output {tmp_path}/rows.json {' '.join(options)}")
    monkeypatch.setattr(fits, "PROGRAM", (sys.executable, tiny.__file__))
    assert fits.main() == 0
    now, step, replayed, _, earlier, _ = json.loads((tmp_path / "rows.json").read_text())["rows"]
    names = [row["name"].removeprefix("`biq_w8a8`, ") for row in (now, replayed, earlier)]
    assert names == ["plain", "replayed", "earlier"]
    parts = ("start", "clips", "solver", "steps", "validation", "checkpoints", "scoring")
    assert 0 < sum(now[part] for part in parts) < now["seconds"] + 1  # a start has whole seconds
    assert 0 < step["ms"] < 1e3 * now["steps"]


@pytest.mark.usefixtures("_coarse_ranges")
def test_the_fits_of_the_check_run(script, tmp_path):
    weights = tiny.save_weights(tmp_path / "tiny.safetensors")
    small = flags("data.", **SMALL, settle=0)
    for command in script("gpu.parts").list_fits(tmp_path, "tiny", weights):
        assert execute("", *command[2:], *small, "--trainer.accelerator=cpu") == 0
    assert (tmp_path / "whole.safetensors").is_file()


def test_what_has_no_time_is_named(gpu, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", [*sys.argv, "--minutes=0"])
    with pretend_gpus():
        assert gpu.main() == 0
    assert len(read_results(tmp_path)["left_out"]) == 4


def test_without_a_gpu_nothing_is_measured(script, monkeypatch, capsys):
    monkeypatch.setattr("torch.cuda.device_count", lambda: 0)
    assert script("gpu.__main__").main() == 0
    assert "torch finds no GPU" in capsys.readouterr().out


def test_a_part_that_hangs_is_ended(script, tmp_path):
    run_process = script("gpu.parts").run_process
    log = tmp_path / "log"
    assert run_process(["-c", "import time; time.sleep(60)"], log, 0.1) is None
    assert run_process(["-c", "print('said'); exit(3)"], log, 60) == 3
    assert log.read_text() == "said\n"


def test_processes_that_end_with_different_networks_fail(script, monkeypatch):
    parts = script("gpu.parts")
    phase = Namespace(network=tiny.TinyMatting())
    monkeypatch.setattr("ptq4vm.utils.distributed.gather", lambda checksum: [checksum] * 2)
    parts.EqualRanks().on_fit_end(None, phase)
    monkeypatch.setattr("ptq4vm.utils.distributed.gather", lambda checksum: [checksum, "another"])
    with pytest.raises(RuntimeError, match="another"):
        parts.EqualRanks().on_fit_end(None, phase)


def test_a_run_is_killed_once_in_its_second_block(script, tmp_path, monkeypatch):
    callback = script("gpu.parts").KilledOnce()
    killed = []
    monkeypatch.setattr("os.kill", lambda *call: killed.append(call))
    for epoch in (0, 1, 1):
        trainer = Namespace(default_root_dir=tmp_path, current_epoch=epoch)
        callback.on_train_epoch_start(trainer, None)
    assert killed == [(os.getpid(), signal.SIGKILL)]


def test_a_row_that_fails_stops_no_other_and_is_named(script, tmp_path, monkeypatch):
    weights = tiny.save_weights(tmp_path / "tiny.safetensors")
    line = f"--size 32x48 --network tiny --weights {weights} --output {tmp_path}/rows.json"
    speed = script("gpu.speed", line)

    def fail():
        raise torch.OutOfMemoryError("CUDA out of memory.\nMore")

    measurements = [("first", lambda: {"peak GB": 1.0}), ("second", fail), ("third", dict)]
    monkeypatch.setattr(speed, "list_measurements", lambda *_: measurements)
    with pretend_gpus():
        assert speed.main() == 1
    rows = json.loads((tmp_path / "rows.json").read_text())["rows"]
    assert [row["name"] for row in rows] == ["32x48, first", "32x48, second", "32x48, third"]
    assert rows[1]["error"] == "OutOfMemoryError: CUDA out of memory."
    problems = script("gpu.__main__").list_problems({"speed": {"rows": rows, "error": "status 1"}})
    assert problems[0] == "32x48, second: OutOfMemoryError: CUDA out of memory."
    assert len(problems) == 2


def test_sums_of_codes_are_integers_on_a_cpu(script, tmp_path, monkeypatch):
    monkeypatch.setattr("ptq4vm.types.CUDA_FORMAT", torch.contiguous_format)  # the script sets it
    network = calibrated(tiny.TinyMatting(), QConfig(), (32, 48))
    path = tmp_path / "quantized.safetensors"
    save_quantized(network, QConfig(), path, {})
    assert script("gpu.sums", f"{path} --device cpu --output {tmp_path}/rows.json").main() == 0
    rows = json.loads((tmp_path / "rows.json").read_text())["rows"]
    assert [row["not integers"] for row in rows] == [0, 0]
    assert max(row["levels off"] for row in rows) < 0.1


@pytest.mark.parametrize(("status", "expected"), [(1, 0), (0, 1)])
def test_the_end_after_a_failure_is_timed(script, tmp_path, monkeypatch, status, expected):
    failure = script("gpu.failure")
    text = f"{failure.FAILURE}{{}} s"
    code = f"import time; print({text!r}.format(time.time())); exit({status})"
    monkeypatch.setattr(sys, "argv", ["", f"--output={tmp_path}/a/rows.json", "--", "-c", code])
    assert failure.main() == expected
    if expected == 0:
        (row,) = json.loads((tmp_path / "a" / "rows.json").read_text())["rows"]
        assert 0 <= row["seconds"] < 30
