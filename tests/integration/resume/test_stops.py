"""Tests of interrupted and killed runs, lost ranks and concurrent runs in one folder."""

import atexit
import os
import random
import signal
import time
import traceback
from collections import Counter
from functools import partial
from pathlib import Path

import lightning.pytorch as L
import pytest
import stopped_job
import tiny
from forked import Forked, ranks
from jobs import ROWS, SMALL, flags, make_data, stress
from jobs import program_without_report as program
from jobs import quantize as quantize_here

from ptq4vm import cli
from ptq4vm.phases import BlockReconstructionModule, GACModule
from ptq4vm.utils import distributed, watchdog
from ptq4vm.utils.processes import is_running, this_process

STOPS = 12


@pytest.mark.stress
def test_what_is_stopped_at_random_moments_leaves_nothing_and_ends_the_same(tmp_path):
    """Stop by SIGINT, SIGTERM and SIGKILL; messages contain the random seed."""
    seed = random.randrange(2**31)
    done = Forked(stopped_job.main, tmp_path, STOPS, seed)
    output, errors = done.communicate(timeout=1800)
    logs = "\n".join(path.read_text()[-3000:] for path in tmp_path.glob("*/log.txt"))
    assert done.returncode == 0, f"seed {seed}: {errors}\n{logs}"
    assert "Traceback" not in logs, f"seed {seed}: {logs}"
    assert [line.split()[0] for line in output.splitlines()] == ["quantize", "matte"]


@pytest.fixture(scope="module")
def run_with(tmp_path_factory, cache):
    """Return a function that runs a small job in this process, and returns its files' content."""
    folder = tmp_path_factory.mktemp("killed")
    weights = {"tiny": str(tiny.save_weights(folder / "tiny.safetensors"))}
    options = {"model.weight_lr": 0.01, "model.average": 0.9, "trainer.max_epochs": 2}
    options["model.keep_better_start"] = False
    rows = ROWS | {"gac": ROWS["gac"] | {"options": options}}

    def run(network, name):
        data = make_data(cache, seq_length=3, height=64, width=96, steps_per_epoch=2)
        result = quantize_here(
            data, folder / f"{network}-{name}", network, weights.get(network), rows
        )
        fits = [fit.folder for fit in result.run.fits.values()]
        return [(fit / "quantized.safetensors").read_bytes() for fit in fits], result.run.rows

    return run


class Killed(BaseException):
    pass


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.usefixtures("_no_report", "_coarse_ranges")
@pytest.mark.parametrize("network", ["tiny", stress("rvm_mobilenetv3")])
def test_a_run_killed_in_each_phase_ends_at_the_same_bits(network, run_with, monkeypatch):
    """Kill it in the second block, in the second epoch, and before the steps are averaged."""
    step = BlockReconstructionModule.training_step
    learned = []

    def watched(self, batch, batch_idx):
        learned.append(self.block.name)
        return step(self, batch, batch_idx)

    monkeypatch.setattr(BlockReconstructionModule, "training_step", watched)
    for phase, name in (
        (BlockReconstructionModule, "training_step"),
        (GACModule, "training_step"),
        (GACModule, "on_fit_end"),  # Lightning skips training then, and its end
    ):
        method = getattr(phase, name)

        def killed(self, *args, method=method, name=name):
            if name == "on_fit_end" or self.current_epoch == 1:
                raise Killed
            return method(self, *args)

        with monkeypatch.context() as patch:
            patch.setattr(phase, name, killed)
            with pytest.raises(Killed):
                run_with(network, "cut")
    assert {*Counter(learned).values()} == {2}  # no finished block is learned again
    assert run_with(network, "cut") == run_with(network, "whole")


@pytest.fixture
def quantize(tmp_path):
    """Return a function that starts `quantize`; its processes are killed after the test."""
    tiny.save_weights(tmp_path / "tiny.safetensors")
    started = []
    data = {**SMALL, "num_sequences": 4, "eval_clips": 2, "eval_frames": 3}

    def start(ways=program, devices=1, steps=100, **settings):
        job = {"network": "tiny", "model.weights": tmp_path / "tiny.safetensors",
               "output": tmp_path / "run", "data": "builtin", "data.steps_per_epoch": steps,
               "trainer.accelerator": "cpu", "trainer.devices": devices,
               "data.cache_dir": tmp_path / "cache", **settings}  # fmt: skip
        arguments = flags(**job) + flags("data.", **data)
        started.append(Forked(ways, tiny.__file__, "quantize", *arguments, folder=tmp_path))
        return started[-1]

    yield start
    for process in started:
        if process.poll() is None:
            os.kill(process.pid, signal.SIGKILL)


FORKED = partial(ranks, 2, program)
"""Two ranks by forking; with `program` alone, Lightning starts the second one's interpreter."""


def until_learning(folder, process):
    """Wait until block reconstruction is running."""
    # Once the record is written, git has ended, and the ranks are the only processes.
    while not any(folder.glob("w8a8/biq/*/*/run.json")):
        assert process.poll() is None, process.read()
        time.sleep(0.05)
    time.sleep(0.1)


def other_rank(process):
    """Return the process id of the second rank."""
    (child,) = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
    return int(child)


def runs(process_id):
    try:
        return "State:\tZ" not in Path(f"/proc/{process_id}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False


def until_ended(process_id):
    """Wait for the end of a process, which comes shortly after that of its output."""
    end = time.monotonic() + 60
    while runs(process_id):
        assert time.monotonic() < end, f"process {process_id} goes on"
        time.sleep(0.05)


@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="ranks are found in /proc")
@pytest.mark.stress
def test_a_lost_rank_is_told_in_a_line_and_the_same_command_goes_on(tmp_path, quantize):
    # Lightning kills a first rank that hasn't ended within 5 s of a rank that it started.
    start = partial(quantize, FORKED, devices=2, steps=40)
    process = start()
    until_learning(tmp_path / "run", process)
    lost = other_rank(process)
    os.kill(lost, signal.SIGKILL)
    _, errors = process.communicate()
    assert process.returncode == 2
    assert "Traceback" not in errors
    message = " ".join(errors.split())
    assert f"rank 1 of 2 (pid {lost}) was lost" in message
    assert "rerun the command" in message

    process = start()
    _, errors = process.communicate()
    assert process.returncode == 0, errors
    assert not list((tmp_path / "run").rglob(".*"))


def connect():
    """Join the group of two ranks, as a fit does."""
    L.Trainer(accelerator="cpu", devices=2, logger=False).strategy.setup_environment()
    watchdog.register_ranks()


def deaf_second_rank(folder, is_lost, jointly=True):
    """Let the second rank hear no signal, as in a call of NCCL, and the first one end."""
    watchdog._GRACE = 1.0
    connect()
    if distributed.rank() > 0:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        if not jointly:
            watchdog.end_joint_work()
        (folder / "rank1").write_text(str(os.getpid()))
        time.sleep(300 if jointly else 4)
        (folder / "finished").touch()
    while not (folder / "rank1").is_file():
        time.sleep(0.05)
    if is_lost:
        os.kill(os.getpid(), signal.SIGKILL)
    watchdog.end_others()
    return int(runs((folder / "rank1").read_text()))


@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="ranks are found in /proc")
@pytest.mark.parametrize(("is_lost", "status"), [(False, 0), (True, -signal.SIGKILL)])
def test_no_rank_stays_behind_that_hears_no_signal(tmp_path, is_lost, status):
    first = Forked(ranks, 2, deaf_second_rank, tmp_path, is_lost)
    first.communicate(timeout=60)  # until both have ended
    assert first.returncode == status
    until_ended((tmp_path / "rank1").read_text())


@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="ranks are found in /proc")
def test_a_rank_finishes_its_own_work_when_the_first_has_ended(tmp_path):
    Forked(ranks, 2, deaf_second_rank, tmp_path, True, False).communicate(timeout=60)
    assert (tmp_path / "finished").is_file()


@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="ranks are found in /proc")
@pytest.mark.parametrize(
    ("number", "status", "ways"),
    [(signal.SIGTERM, 143, FORKED), stress(signal.SIGINT, 130, program)],
)
def test_a_signal_to_the_first_rank_ends_all(tmp_path, quantize, number, status, ways):
    process = quantize(ways, devices=2)
    until_learning(tmp_path / "run", process)
    second_rank = other_rank(process)
    os.kill(process.pid, number)
    process.communicate()
    assert process.returncode == status
    until_ended(second_rank)
    _, errors = process.read()
    assert errors.count("rerun the command") == 1
    assert "Traceback" not in errors
    assert not list((tmp_path / "run").rglob(".*"))


@pytest.mark.stress
def test_a_second_run_in_one_folder_is_refused_and_the_first_is_not_disturbed(tmp_path, quantize):
    first = quantize()
    until_learning(tmp_path / "run", first)
    os.kill(first.pid, signal.SIGSTOP)  # keep it alive until the second starts
    _, errors = quantize().communicate()
    os.kill(first.pid, signal.SIGCONT)
    assert "in use by another process" in " ".join(errors.split())
    _, errors = first.communicate()
    assert first.returncode == 0, errors


def test_two_runs_make_one_calibration_cache_side_by_side(tmp_path, quantize):
    both = [quantize(output=tmp_path / name, steps=2) for name in ("run", "other")]
    for process in both:
        _, errors = process.communicate()
        assert process.returncode == 0, errors
    first = tmp_path / "run" / "w8a8" / "quantized.safetensors"
    second = tmp_path / "other" / "w8a8" / "quantized.safetensors"
    assert first.read_bytes() == second.read_bytes()
    assert not list((tmp_path / "cache").rglob(".*"))


def wait_at_exit(folder):
    """Wait until the other rank has ended, as Lightning does at exit to end NCCL."""
    (folder / "waits").touch()
    other = next(name for name in watchdog._known if name != this_process())
    while is_running(other):
        time.sleep(0.05)


def failing_rank(folder, failing, is_command):
    """Let one rank fail while the other hears nothing, as in a call of NCCL."""
    watchdog._GRACE = 1.0
    atexit._clear()  # what the tests' own process has to do
    connect()
    atexit.unregister(watchdog._end_joint_run)
    atexit.register(wait_at_exit, folder)
    watchdog.register_ranks()

    def work(_):
        (folder / f"rank{distributed.rank()}").write_text(str(os.getpid()))
        if distributed.rank() != failing:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            time.sleep(100)
        while not (folder / f"rank{1 - failing}").is_file():
            time.sleep(0.05)
        raise RuntimeError("out of luck")

    cli._run = work
    try:
        cli.main() if is_command else work(None)
    except RuntimeError:
        traceback.print_exc()
        atexit._run_exitfuncs()  # of an interpreter; the forks have none


@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="ranks are found in /proc")
@pytest.mark.parametrize(("failing", "is_command"), [(0, True), (0, False), (1, True)])
def test_a_rank_that_fails_ends_the_run_though_its_exit_waits_for_the_others(
    tmp_path, failing, is_command
):
    start = time.monotonic()
    first = Forked(ranks, 2, failing_rank, tmp_path, failing, is_command)
    while not (tmp_path / "waits").is_file():
        assert time.monotonic() - start < 50, first.read()
        time.sleep(0.05)
    until_ended((tmp_path / f"rank{failing}").read_text())
    if failing == 1:  # Lightning ends the first process when one that it has started fails
        os.kill(first.pid, signal.SIGKILL)
    _, errors = first.communicate(timeout=60)
    until_ended((tmp_path / f"rank{1 - failing}").read_text())
    assert time.monotonic() - start < 90
    assert "out of luck" in errors


def fail_before_the_others_are_known(folder):
    watchdog._GRACE = 1.0
    watchdog.exit_with_parent()
    if os.environ["LOCAL_RANK"] == "1":
        (folder / "rank1").write_text(str(os.getpid()))
        time.sleep(300)
    while not (folder / "rank1").is_file():
        time.sleep(0.05)
    return 1


@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="ranks are found in /proc")
def test_a_rank_ends_with_the_first_one_before_they_know_each_other(tmp_path):
    """Fail in the first process alone, e.g. for want of a login to W&B."""
    first = Forked(ranks, 2, fail_before_the_others_are_known, tmp_path)
    first.communicate(timeout=60)
    assert first.returncode == 1
    until_ended((tmp_path / "rank1").read_text())
