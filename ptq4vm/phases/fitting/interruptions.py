"""Callbacks that let a fit resume, at whichever moment it is interrupted.

Signals and errors come at any moment: a block may be half solved, or the optimizer within its step.
So checkpoints are taken only between two steps.
"""

from functools import partial
from typing import Any

import lightning.pytorch as L
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint

from ptq4vm.phases.fitting.trainer_checks import is_fast_dev_run
from ptq4vm.utils.progress import print_notes


class LastGoodCheckpoint(L.Callback):
    """Checkpoints before each epoch, in place of those that Lightning saves after an exception.

    Such a checkpoint would have a half-finished step, and its barrier would hang the other ranks.
    """

    def __init__(self) -> None:
        self._saved_step: int | None = None

    def on_train_epoch_start(self, trainer: L.Trainer, *_: Any) -> None:  # noqa: D102
        for callback in () if is_fast_dev_run(trainer) else trainer.checkpoint_callbacks:
            if isinstance(callback, OnExceptionCheckpoint):
                trainer.save_checkpoint(callback.ckpt_path)
            elif isinstance(callback, ModelCheckpoint) and callback.save_on_exception:
                callback.save_last = True
                callback._save_last_checkpoint(trainer, callback._monitor_candidates(trainer))

    def on_save_checkpoint(self, trainer: L.Trainer, phase: Any, checkpoint: Any) -> None:  # noqa: D102
        if not trainer.interrupted:
            self._saved_step = trainer.global_step

    def on_exception(self, trainer: L.Trainer, phase: Any, exception: BaseException) -> None:
        """Keep the checkpoint callbacks from saving; Lightning calls them after all others."""
        if not phase.is_fitting:
            return
        for callback in trainer.checkpoint_callbacks:
            if isinstance(callback, ModelCheckpoint | OnExceptionCheckpoint):
                callback.on_exception = partial(_skip_once, callback)  # type: ignore[method-assign]
        if self._saved_step is not None:
            print_notes(
                [f"The last checkpoint is of step {self._saved_step}; nothing newer is saved."]
            )


def _skip_once(callback: L.Callback, *_: Any) -> None:
    del callback.on_exception  # the method of the class is left


class FreeOnException(L.Callback):
    """Teardown of the phase after an exception, which Lightning skips.

    A sweep's pruner ends trials by an exception, and each would keep its activations.
    """

    def on_exception(self, trainer: L.Trainer, phase: Any, exception: BaseException) -> None:  # noqa: D102
        phase.free_memory()


class FirstCheckpoint(L.Callback):
    """``last.ckpt`` before the first step, so that a fit can be resumed from its first epoch."""

    def on_train_start(self, trainer: L.Trainer, *_: Any) -> None:  # noqa: D102
        if trainer.ckpt_path is None:
            save_now(trainer, filename="last")


def save_now(trainer: L.Trainer, filename: str | None = None) -> None:
    """Let the trainer's ModelCheckpoints save, or those of one filename, unless they monitor."""
    for callback in trainer.checkpoint_callbacks:
        if not isinstance(callback, ModelCheckpoint) or is_fast_dev_run(trainer):
            continue
        if filename not in (None, callback.filename):
            continue
        # ModelCheckpoint has no public way to save at another moment.
        metrics = callback._monitor_candidates(trainer)
        if callback.monitor is None:
            callback._save_topk_checkpoint(trainer, metrics)
        callback._save_last_checkpoint(trainer, metrics)
