"""SLURM requeue handling: a fit first saves between steps, and other work requeues at once.

Lightning would save inside its signal handler, when a block may be half solved. We install our
handler first, because Lightning doesn't replace an existing one.
"""

import os
import signal
import threading
import warnings
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import lightning.pytorch as L
from lightning.pytorch.plugins.environments import (
    ClusterEnvironment,
    SLURMEnvironment,
    TorchElasticEnvironment,
)

from ptq4vm.utils import distributed
from ptq4vm.utils.processes import run_program

REQUEUED = "hpc_ckpt_*[0-9].ckpt"
"""Glob for Lightning's requeue checkpoints."""
_SIGNAL_SYNC_STEPS = 20
"""Interval in steps at which ranks check together for the signal; each check stalls the GPUs."""


def slurm_job() -> str | None:
    """Return the ID of this SLURM job, or of this task of an array; a requeue keeps it."""
    if "SLURM_ARRAY_JOB_ID" in os.environ:
        return f"{os.environ['SLURM_ARRAY_JOB_ID']}_{os.environ['SLURM_ARRAY_TASK_ID']}"
    return os.environ.get("SLURM_JOB_ID")


def is_restarted() -> bool:
    """Return True if SLURM has requeued this job, which reruns the job script from the top."""
    return slurm_job() is not None and os.environ.get("SLURM_RESTART_COUNT", "0") != "0"


def _requeue(*_: Any) -> None:
    if not distributed.is_main_process():
        return
    try:
        done = run_program(["scontrol", "requeue", str(slurm_job())], Path.cwd())
        problem = f"status {done.returncode}. {done.stderr.strip()}" if done.returncode else None
    except OSError as error:
        problem = str(error)
    if problem is not None:
        warnings.warn(f"scontrol can't requeue this job: {problem}", stacklevel=1)


def _free_signal(cluster: object) -> int | None:
    """Return the cluster's requeue signal, or None if the user already handles it."""
    number = None
    if isinstance(cluster, SLURMEnvironment):
        number = cluster.requeue_signal if cluster.auto_requeue else None
    elif hasattr(signal, "SIGUSR1") and signal.getsignal(signal.SIGUSR1) is _requeue:
        number = signal.SIGUSR1  # the command hides its SLURM job from Lightning
    if number is None or threading.current_thread() is not threading.main_thread():
        return None
    return number if signal.getsignal(number) in (signal.SIG_DFL, _requeue) else None


@contextmanager
def _handling(number: int, handler: Any) -> Iterator[None]:
    before = signal.signal(number, handler)
    try:
        yield
    finally:
        signal.signal(number, before)


@contextmanager
def requeue_on_signal(trainer_options: Mapping[str, Any]) -> Iterator[None]:
    """Requeue immediately on the signal, except during fits; other work resumes from its files."""
    plugins = trainer_options.get("plugins")
    plugins = plugins if isinstance(plugins, list) else [plugins]
    cluster = next((each for each in plugins if isinstance(each, ClusterEnvironment)), None)
    is_hidden = slurm_job() is not None and "SLURM_NTASKS" not in os.environ
    is_slurm = SLURMEnvironment.detect() or is_hidden
    if cluster is None and is_slurm and not TorchElasticEnvironment.detect():
        cluster = SLURMEnvironment()
    with ExitStack() as stack:
        if (number := _free_signal(cluster)) is not None:
            stack.enter_context(_handling(number, _requeue))
        yield


class DeferredRequeue(L.Callback):
    """Saves a checkpoint and requeues at the next step boundary, on all ranks together."""

    def __init__(self) -> None:
        self._signal: int | None = None
        self._is_requested = self._resumes_by_itself = False
        self._handlers = ExitStack()

    def setup(self, trainer: L.Trainer, pl_module: L.LightningModule, stage: str) -> None:
        """Install a handler that requeues at once: data preparation has nothing to save."""
        cluster = trainer._accelerator_connector.cluster_environment
        self._signal = _free_signal(cluster) if stage == "fit" else None
        if self._signal is not None:
            # The CLI finds its last.ckpt after a requeue, but a script would start over.
            self._resumes_by_itself = signal.getsignal(self._signal) is _requeue
            self._handlers.enter_context(_handling(self._signal, _requeue))

    def on_train_start(self, *_: Any) -> None:  # noqa: D102
        if self._signal is not None:
            signal.signal(self._signal, self._request)

    def _request(self, *_: Any) -> None:
        self._is_requested = True

    def on_train_epoch_start(self, trainer: L.Trainer, phase: Any) -> None:  # noqa: D102
        self._requeue_if_requested(trainer, phase)

    def on_train_batch_end(  # noqa: D102
        self, trainer: L.Trainer, phase: Any, outputs: Any, batch: Any, index: int
    ) -> None:
        is_due = trainer.world_size == 1 or (index + 1) % _SIGNAL_SYNC_STEPS == 0
        # A fit that resumed after the last batch would skip the epoch's end.
        if is_due and not trainer.is_last_batch:
            self._requeue_if_requested(trainer, phase)

    def on_train_end(self, trainer: L.Trainer, phase: Any) -> None:
        """Leave writing and scoring to the requeued job, unless it would undo an early stop."""
        if not trainer.should_stop:
            self._requeue_if_requested(trainer, phase)

    def on_fit_end(self, trainer: L.Trainer, phase: Any) -> None:
        """Ignore the signal in a script or after an early stop, since only scoring is left."""
        if self._signal is not None and (trainer.should_stop or not self._resumes_by_itself):
            signal.signal(self._signal, self._request)

    def _requeue_if_requested(self, trainer: L.Trainer, phase: Any) -> None:
        if self._signal is None or not any(distributed.gather(self._is_requested)):
            return
        for logger in trainer.loggers:
            logger.finalize("finished")
        folder = phase.requeue_folder or Path(trainer.default_root_dir)
        # In a script, Lightning resumes from the highest number.
        numbers = [int(path.stem.rpartition("_")[2]) for path in folder.glob(REQUEUED)]
        trainer.save_checkpoint(folder / f"hpc_ckpt_{max(numbers, default=0) + 1}.ckpt")
        self._is_requested = False
        _requeue()

    def teardown(self, *_: Any, **__: Any) -> None:
        """Restore the previous signal handler."""
        self._handlers.close()

    def on_exception(self, trainer: L.Trainer, *_: Any) -> None:
        """Restore the previous signal handler, after Lightning has restored the ones it saved."""
        if self._signal is not None:
            trainer._signal_connector.teardown()
            self.teardown()
