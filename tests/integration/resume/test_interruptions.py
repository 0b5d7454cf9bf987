"""Fits that get signals at arbitrary points, and end with the model of an undisturbed fit."""

import os
import signal
import sys
from contextlib import chdir, suppress
from functools import partial
from inspect import CO_GENERATOR
from itertools import count
from pathlib import Path
from random import Random

import lightning.pytorch as L
import pytest
import tiny
import torch
from forked import Forked, program
from jobs import QUIET, SMALL, flags, make_data, stress
from lightning.fabric.plugins.environments.lightning import find_free_network_port
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint, OnExceptionCheckpoint
from slurm import use_slurm
from tiny_parts import use_tiny_parts

from ptq4vm import QConfig
from ptq4vm.models import weights_checksum
from ptq4vm.phases import BlockReconstructionModule, GACModule
from ptq4vm.quantizers import observers
from ptq4vm.utils import distributed

pytestmark = [pytest.mark.posix, pytest.mark.filterwarnings("ignore::UserWarning")]
STATUS = {"SIGUSR1": -signal.SIGKILL, "SIGTERM": 143, "SIGINT": 130, "SIGKILL": -signal.SIGKILL}


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tiny.save_weights(tmp_path / "tiny.pth")


class Calls:
    """Counts the calls of functions in ptq4vm and in Lightning's loops, and acts at one of them."""

    def __init__(self, number=None, act=None, generators=True):
        self.count, self.number, self.act, self.generators = 0, number, act, generators

    def __call__(self, frame, event, _):
        if frame.f_code.co_flags & CO_GENERATOR and not self.generators:
            return
        file = frame.f_code.co_filename
        is_ours = "/ptq4vm/" in file and "/tests/" not in file and "site-packages" not in file
        if event == "call" and (is_ours or "/loops/" in file or "/optim/" in file):
            self.count += 1
            if self.count == self.number:
                sys.setprofile(None)
                self.act()

    def watch(self, replace=setattr):
        """Count while a trainer runs its loops."""
        run = L.Trainer._run_stage

        def counted(trainer):
            sys.setprofile(self)
            try:
                return run(trainer)
            finally:
                sys.setprofile(None)

        replace(L.Trainer, "_run_stage", counted)


def run_command(words, call=None, name=None):
    use_tiny_parts()
    observers._STEPS = 5
    calls = Calls(call, lambda: signal.raise_signal(signal.Signals[name]))
    calls.watch()
    status = program(tiny.__file__, *words)
    Path("calls").write_text(str(calls.count))
    return status


def run(words, *stop):
    process = Forked(run_command, words, *stop, folder=Path.cwd())
    _, errors = process.communicate()
    assert "Traceback" not in errors
    return process.returncode, errors


def model(folder):
    (path,) = Path(folder).rglob("quantized.safetensors")
    return path.read_bytes()


@pytest.fixture(scope="module")
def unbroken(tmp_path_factory, cache):
    """Return each phase's command up to its folder, its number of calls, and its model."""
    folder = tmp_path_factory.mktemp("unbroken")
    weights = tiny.save_weights(folder / "tiny.pth")
    data = flags("data.", **SMALL, settle=1, steps_per_epoch=3, cache_dir=cache)
    trainer = flags("trainer.", accelerator="cpu", check_val_every_n_epoch=2)
    biq = f"fit --config fit/biq_w4a4.yaml --model.network tiny --model.weights {weights}"
    biq += " --model.retrain_factor 2"
    gac = f"fit --config fit/gac_ofa_w4a4.yaml --model.checkpoint {folder}/biq"
    gac += " --trainer.max_epochs 4 --model.keep_better_start false"
    fits = {}
    with chdir(folder):
        for phase, line in (("biq", biq), ("gac", gac)):
            command = [*line.split(), *data, *trainer, "--trainer.default_root_dir"]
            assert run([*command, phase])[0] == 0
            fits[phase] = command, int(Path("calls").read_text()), model(phase)
    return fits


@pytest.mark.stress
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("name", STATUS)
def test_both_fits_survive_signals(name, seed, unbroken, monkeypatch):
    if name == "SIGUSR1":
        use_slurm(monkeypatch, "kill -KILL $PPID")
    random = Random(f"{name} {seed}")
    for phase, (command, calls, expected) in unbroken.items():
        words = [*command, f"stopped_{phase}"]
        resume = []
        for stops in count():
            # Each start is stopped again, unless it ends sooner; the first one can't.
            call = random.randrange(calls // 20, calls // 2) if stops < 6 else None
            status, errors = run(words + resume, call, name)
            if status == 0:
                break
            assert status == STATUS[name], (call, errors)
            if name != "SIGUSR1":  # a requeued job finds its checkpoint
                # The signal can arrive while the first checkpoint is being written.
                has_checkpoint = any(Path(f"stopped_{phase}").rglob("*.ckpt"))
                advice = "resume with --ckpt_path last" if has_checkpoint else "start again"
                assert name == "SIGKILL" or advice in errors, call
                resume = ["--ckpt_path", "last"] if has_checkpoint else []
        assert stops > 0
        assert name == "SIGUSR1" or has_checkpoint
        assert model(f"stopped_{phase}") == expected


def make_biq(**settings):
    settings |= {"rounding": "solved", "scale_inputs": True, "retrain_factor": 2}
    return BlockReconstructionModule("tiny", "tiny.pth", qconfig=QConfig("W4A4"), **settings)


def fit(phase, cache, resumed=None, **options):
    trainer = L.Trainer(**QUIET | {"max_epochs": phase.epochs or 3} | options)
    trainer.fit(phase, make_data(cache, steps_per_epoch=3), ckpt_path=resumed)
    return weights_checksum(phase.network)


def fail():
    raise MemoryError


@pytest.mark.usefixtures("_coarse_ranges")
@pytest.mark.parametrize("name", ["biq", "gac"])
@pytest.mark.parametrize("failures", [3, stress(12)])
def test_a_checkpoint_after_an_exception_is_whole(name, failures, cache, monkeypatch):
    use_tiny_parts(monkeypatch.setattr)
    fit(make_biq(output=Path("biq.safetensors")), cache)
    make_gac = partial(GACModule, Path("biq.safetensors"), average=0.5, keep_better_start=False)
    make = make_biq if name == "biq" else make_gac
    options = {"limit_val_batches": 1, "accumulate_grad_batches": 2}
    calls = Calls(act=fail, generators=False)  # Python ignores an error while it discards one
    calls.watch(monkeypatch.setattr)
    expected = fit(make(), cache, **options)
    steps = set()
    for number in Random(0).sample(range(calls.count // 10, calls.count), failures):
        calls.count, calls.number = 0, number
        saving = {"enable_checkpointing": True, "callbacks": [OnExceptionCheckpoint(".")]}
        # With this callback, Lightning would resume from any earlier checkpoint.
        saving["default_root_dir"] = f"failure{number}"
        saved = Path("on_exception.ckpt")
        saved.unlink(missing_ok=True)
        with suppress(MemoryError):
            # Only a trace on the meta device survives it, by trying again on the real one.
            assert fit(make(), cache, **saving, **options) == expected, number
            assert calls.count == number
            continue
        calls.number = None
        if not saved.exists():  # it failed before the first epoch
            (saved,) = Path(f"failure{number}").rglob("last.ckpt")
            assert torch.load(saved)["global_step"] == 0
        steps.add(torch.load(saved)["global_step"])
        assert fit(make(), cache, saved, **options) == expected, number
    assert len(steps) >= min(3, failures - 1)  # the beginnings of epochs


def requeue_by_second_process(cache):
    """Fit as the two tasks of a job, of which one gets the signal while it solves a layer."""
    use_tiny_parts()
    rank = int(os.fork() == 0)
    os.environ.update(SLURM_PROCID=str(rank), SLURM_LOCALID=str(rank))
    factor = torch.linalg.cholesky
    if rank == 1:
        torch.linalg.cholesky = lambda x: signal.raise_signal(signal.SIGUSR1) or factor(x)
    expected = fit(make_biq(), cache, devices=2)
    torch.linalg.cholesky = factor
    steps = []
    for path in distributed.broadcast_from_main(lambda: sorted(Path().glob("hpc_ckpt_*"))):
        steps.append(torch.load(path)["global_step"])
        assert fit(make_biq(), cache, path, devices=2) == expected
    # They agree when the next epoch begins.
    assert steps == [9]  # each part has one layer, which the first process rounds


def run_two_tasks(function, cache, monkeypatch):
    use_slurm(monkeypatch, "echo $@ >> requeued")
    monkeypatch.setenv("SLURM_NTASKS", "2")
    monkeypatch.setenv("SLURM_NTASKS_PER_NODE", "2")
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    monkeypatch.setenv("MASTER_PORT", str(find_free_network_port()))
    both = Forked(function, cache, folder=Path.cwd())
    _, errors = both.communicate()
    assert both.returncode == 0, errors


def test_a_requeue_waits_for_all_processes(cache, monkeypatch):
    run_two_tasks(requeue_by_second_process, cache, monkeypatch)
    assert Path("requeued").read_text() == "requeue 7\n"


@pytest.mark.usefixtures("_coarse_ranges")
@pytest.mark.parametrize("by_hand", [False, True])
def test_the_last_good_checkpoint_stays_after_an_exception(by_hand, cache, capsys):
    def fail_in_last_block(trainer, *_):
        if trainer.global_step == 7:
            fail()

    hooks = {"on_train_batch_start": fail_in_last_block}
    if by_hand:
        hooks["on_exception"] = lambda trainer, *_: trainer.save_checkpoint("last.ckpt")
    callbacks = [LambdaCallback(**hooks), ModelCheckpoint(".", save_on_exception=not by_hand)]
    with pytest.raises(MemoryError):
        fit(make_biq(), cache, enable_checkpointing=True, callbacks=callbacks)
    assert "last checkpoint is of step 6" in capsys.readouterr().err
    assert fit(make_biq(), cache, "last.ckpt") == fit(make_biq(), cache)


def fail_in_a_step(cache):
    """Fit as the two tasks of a job, until both fail."""
    rank = int(os.fork() == 0)
    os.environ.update(SLURM_PROCID=str(rank), SLURM_LOCALID=str(rank))
    calls = []

    def note(collective, *args, **kwargs):
        calls.append(collective.__name__)
        return collective(*args, **kwargs)

    def begin_step(trainer, *_):
        calls.clear()
        if trainer.global_step == 2:
            fail()

    for name in (
        "barrier",
        "all_reduce",
        "broadcast",
        "all_gather_object",
        "broadcast_object_list",
    ):
        setattr(torch.distributed, name, partial(note, getattr(torch.distributed, name)))
    callbacks = [OnExceptionCheckpoint("."), ModelCheckpoint(save_on_exception=True)]
    callbacks.append(LambdaCallback(on_train_batch_start=begin_step))
    with pytest.raises(MemoryError):
        fit(make_biq(), cache, devices=2, enable_checkpointing=True, callbacks=callbacks)
    assert calls == []  # a rank that failed alone would wait in them for the others


def test_a_rank_waits_for_no_other_after_an_exception(cache, monkeypatch):
    run_two_tasks(fail_in_a_step, cache, monkeypatch)
