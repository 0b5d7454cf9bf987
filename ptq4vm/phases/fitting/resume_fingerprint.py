"""Resume fingerprint: the settings of a fit as JSON values, for checkpoints and records."""

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import lightning.pytorch as L
from lightning.pytorch.callbacks import (
    EarlyStopping,
    GradientAccumulationScheduler,
    WeightAveraging,
)

from ptq4vm.phases.fitting.trainer_checks import max_epochs
from ptq4vm.utils.values import to_builtin

TRAINER_OPTIONS = (
    "max_steps",
    "limit_train_batches",
    "overfit_batches",
    "accumulate_grad_batches",
    "gradient_clip_val",
    "gradient_clip_algorithm",
)
"""Trainer options that affect the result, in addition to the epoch count and world size."""
_CALLBACKS: dict[type, tuple[str, ...]] = {
    EarlyStopping: ("monitor", "min_delta", "patience", "mode", "stopping_threshold"),
    GradientAccumulationScheduler: ("scheduling",),
    WeightAveraging: (),
}
"""Lightning's callbacks that change what a fit learns, with their settings."""


def trainer_contract(trainer: L.Trainer, own_callback: L.Callback | None) -> dict[str, Any]:
    """Return the settings of a trainer that affect the model.

    Args:
        trainer: the trainer.
        own_callback: callback to leave out, because the phase's settings already describe it.
    """
    contract = {name: getattr(trainer, name) for name in TRAINER_OPTIONS}
    contract |= {"max_epochs": max_epochs(trainer), "processes": trainer.world_size}
    limit = trainer.limit_train_batches
    if isinstance(limit, int) and limit == 1:  # 1 (one batch) equals 1.0 (all batches)
        contract["one_batch"] = True
    others = [each for each in trainer.callbacks if each is not own_callback]  # type: ignore[attr-defined]
    callbacks = describe_callbacks(others)
    if callbacks:
        contract["callbacks"] = callbacks
    if "EarlyStopping" in callbacks:  # these trainer options affect when it stops
        names = ("min_epochs", "min_steps", "check_val_every_n_epoch", "val_check_interval")
        callbacks["EarlyStopping"] |= {name: getattr(trainer, name) for name in names}
    return contract


def describe_callbacks(callbacks: Iterable[object]) -> dict[str, dict[str, Any]]:
    """Return the settings of the callbacks that affect the model, by the names of their classes."""
    described = {}
    for callback in callbacks:
        for kind, names in _CALLBACKS.items():
            if isinstance(callback, kind):
                settings = {name: getattr(callback, name) for name in names}
                described[type(callback).__name__] = settings
    return described


def to_jsonable(value: Any) -> Any:
    """Convert a value to JSON types; paths become strings, and other objects their class names."""
    return json.loads(json.dumps(to_builtin(value), default=_describe))


def _describe(value: object) -> str:
    """Return a string that describes an object and is stable across processes."""
    return str(value) if isinstance(value, Path) else type(value).__qualname__
