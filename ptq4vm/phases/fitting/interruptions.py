"""Callbacks that let a fit resume, at whichever moment it is interrupted.

Signals and errors come at any moment: a block may be half solved, or the optimizer within its step.
So checkpoints are taken only between two steps.
"""

import math
import signal
import threading
from time import monotonic
from typing import Any

import lightning.pytorch as L
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.environments import SLURMEnvironment
from torch import Tensor
from torch.utils._pytree import tree_map_only

from ptq4vm.phases.fitting.trainer_checks import is_trial

_COPY_SECONDS = 10.0
"""Time between two copies of a fit's state. A copy of RVM's takes less than 1 % of it."""


class _BetweenSteps(L.Callback):
    """Callback that acts where a checkpoint can be taken, in all processes at the same step."""

    def between_steps(self, trainer: L.Trainer) -> None:
        """Act before an epoch, or after a step within it."""

    def on_train_epoch_start(self, trainer: L.Trainer, *_: Any) -> None:
        self.between_steps(trainer)

    def on_train_batch_end(self, trainer: L.Trainer, *_: Any) -> None:
        if not trainer.is_last_batch:  # a fit that resumed from there would skip the epoch's end
            self.between_steps(trainer)


class DeferredRequeue(_BetweenSteps):
    """Delay of SLURM's requeue until the next step; Lightning would save inside the signal handler.

    Lightning leaves a signal alone that has a handler already.
    """

    def __init__(self) -> None:
        self._signal: int | None = None
        self._is_requested = False

    def setup(self, trainer: L.Trainer, pl_module: L.LightningModule, stage: str) -> None:
        """Take over the signal, unless the user handles it."""
        cluster = trainer._accelerator_connector.cluster_environment
        if stage != "fit" or not isinstance(cluster, SLURMEnvironment) or not cluster.auto_requeue:
            return
        number = cluster.requeue_signal
        is_main_thread = threading.current_thread() is threading.main_thread()
        if number is not None and is_main_thread and signal.getsignal(number) == signal.SIG_DFL:
            self._signal = number
            signal.signal(number, self._request)

    def _request(self, *_: Any) -> None:
        self._is_requested = True

    def between_steps(self, trainer: L.Trainer) -> None:
        """Let Lightning save and requeue, if any process has got the signal."""
        if self._signal is None:
            return
        if trainer.strategy.reduce_boolean_decision(self._is_requested, all=False):
            trainer._signal_connector._slurm_sigusr_handler_fn(self._signal, None)  # type: ignore[arg-type]
            self._is_requested = False

    def on_train_end(self, trainer: L.Trainer, *_: Any) -> None:
        """Leave the model and its scores to the next job, unless that would train on."""
        if not trainer.should_stop:
            self.between_steps(trainer)

    def teardown(self, *_: Any, **__: Any) -> None:
        """Give the signal back."""
        if self._signal is not None:
            signal.signal(self._signal, signal.SIG_DFL)
            self._signal = None

    def on_exception(self, trainer: L.Trainer, *_: Any) -> None:
        """Give the signal back, after Lightning has restored the handlers that it found."""
        if self._signal is not None:
            trainer._signal_connector.teardown()
            self.teardown()


class RecentState(_BetweenSteps):
    """Copy of a recent state, which replaces that of a checkpoint that is saved after an exception.

    ``OnExceptionCheckpoint`` and ``save_on_exception`` save such checkpoints, also after Ctrl+C.
    """

    def __init__(self) -> None:
        self._checkpoint: dict[str, Any] | None = None
        self._copied = -math.inf

    def between_steps(self, trainer: L.Trainer) -> None:
        """Copy the state, if the last copy is old."""
        is_old = monotonic() - self._copied >= _COPY_SECONDS
        if trainer.strategy.reduce_boolean_decision(is_old, all=False):
            self._keep(trainer._checkpoint_connector.dump_checkpoint(weights_only=False))

    def on_load_checkpoint(self, trainer: L.Trainer, phase: Any, checkpoint: Any) -> None:
        """Copy the state that a fit resumes from."""
        if phase.is_fitting:
            self._keep(checkpoint)

    def on_save_checkpoint(self, trainer: L.Trainer, phase: Any, checkpoint: Any) -> None:
        """Replace the state of an interrupted fit."""
        if trainer.interrupted and self._checkpoint is not None and not phase._is_finished:
            checkpoint.clear()
            checkpoint.update(self._checkpoint)

    def teardown(self, *_: Any, **__: Any) -> None:
        """Free the copy."""
        self._checkpoint = None

    def _keep(self, checkpoint: dict[str, Any]) -> None:
        self._checkpoint = tree_map_only(Tensor, lambda x: x.detach().cpu().clone(), checkpoint)
        self._copied = monotonic()


class FirstCheckpoint(L.Callback):
    """``last.ckpt`` before the first step, so that a fit can be resumed from its first epoch."""

    def on_train_start(self, trainer: L.Trainer, *_: Any) -> None:  # noqa: D102
        if trainer.ckpt_path is None:
            save_now(trainer, filename="last")


def save_now(trainer: L.Trainer, filename: str | None = None) -> None:
    """Let the trainer's ModelCheckpoints save, or those of one filename, unless they monitor."""
    for callback in trainer.checkpoint_callbacks:
        if not isinstance(callback, ModelCheckpoint) or is_trial(trainer):
            continue
        if filename not in (None, callback.filename):
            continue
        # ModelCheckpoint has no public way to save at another moment.
        metrics = callback._monitor_candidates(trainer)
        if callback.monitor is None:
            callback._save_topk_checkpoint(trainer, metrics)
        callback._save_last_checkpoint(trainer, metrics)
