"""Gives a Trainer the callbacks that record a fit, where it has none of their kind."""

import lightning.pytorch as L
from lightning.pytorch.callbacks import ModelCheckpoint

from ptq4vm.phases.callbacks import CalibrationHistograms, default_picture_callbacks
from ptq4vm.phases.fitting.trainer_checks import is_fast_dev_run
from ptq4vm.phases.recording.record import FitRecord
from ptq4vm.phases.recording.summary import FitSummary

_LAST = {"filename": "last", "enable_version_counter": False, "save_on_train_epoch_end": True}


class LastCheckpoint(ModelCheckpoint):
    """Writes ``last.ckpt`` next to the user's own checkpoints, which need another state key."""


def add_recording_(trainer: L.Trainer, summary: FitSummary | None = None) -> FitRecord:
    """Add the missing callbacks to a trainer, and return its record.

    Callbacks that ``configure_callbacks`` returns would replace the user's, so this edits the list.
    """
    callbacks: list[L.Callback] = trainer.callbacks  # type: ignore[attr-defined]
    callbacks += default_picture_callbacks(trainer)
    for callback in (CalibrationHistograms(), FitRecord(), summary or FitSummary()):
        if not any(isinstance(listed, type(callback)) for listed in callbacks):
            callbacks.append(callback)
    _add_last_checkpoint_(trainer)
    # The record goes first, so that other callbacks find the final model in their teardown.
    callbacks.sort(key=lambda callback: not isinstance(callback, FitRecord))
    return callbacks[0]  # type: ignore[return-value]


def _add_last_checkpoint_(trainer: L.Trainer) -> None:
    """Write ``last.ckpt`` after each epoch, unless checkpoints are turned off."""
    callbacks: list[L.Callback] = trainer.callbacks  # type: ignore[attr-defined]
    savers = [callback for callback in callbacks if isinstance(callback, ModelCheckpoint)]
    has_last = any(saver.filename == "last" or saver.save_last for saver in savers)
    if has_last or not trainer.checkpoint_callbacks or is_fast_dev_run(trainer):
        return
    if len(savers) == 1 and _is_default(savers[0]):
        callbacks[callbacks.index(savers[0])] = ModelCheckpoint(**_LAST)  # type: ignore[arg-type]
    else:
        callbacks.append(LastCheckpoint(**_LAST))  # type: ignore[arg-type]


def _is_default(saver: ModelCheckpoint) -> bool:
    """Return whether this is the callback that Lightning adds, which keeps only the last epoch."""
    default = ModelCheckpoint()
    names = (
        "state_key",
        "dirpath",
        "filename",
        "save_top_k",
        "save_weights_only",
        "save_on_exception",
    )
    return all(getattr(saver, name) == getattr(default, name) for name in names)
