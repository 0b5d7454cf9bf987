"""Resume fingerprint: the settings of a fit as JSON values, for checkpoints and records."""

import json
import os
from collections.abc import Iterable
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import lightning.pytorch as L
from lightning.pytorch.callbacks import (
    EarlyStopping,
    GradientAccumulationScheduler,
    WeightAveraging,
)

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.phases.fitting.trainer_checks import max_epochs
from ptq4vm.settings.choices import custom_parameters
from ptq4vm.utils.user_code import digest_classes
from ptq4vm.utils.values import to_builtin

if TYPE_CHECKING:
    from ptq4vm.phases.base import PTQPhase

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


class ResumeFingerprint:
    """Builds the resume fingerprint of one phase; see :meth:`PTQPhase.contract`.

    Args:
        teacher_key: key of the phase's float network.
    """

    def __init__(self, teacher_key: str) -> None:
        self.teacher_key = teacher_key
        self._code: dict[tuple[type, ...], dict[str, str]] = {}
        """Digests of the custom classes, from before the fit could change their state."""

    def describe(
        self,
        phase: "PTQPhase",
        trainer: L.Trainer | None,
        data: VideoMattingDataModule | None,
        stage: str,
    ) -> dict[str, Any]:
        """Return the fingerprint as JSON values."""
        settings = asdict(phase.settings)
        del settings["flow_weights"]  # this is a path; flow.key covers the file's content
        contract = {
            "phase": type(phase).__name__,
            "float_network": self.teacher_key,
            "qconfig": {} if phase.qconfig is None else phase.qconfig.to_dict(),
            **settings,
        }
        if added := own_settings(phase):
            contract["own_settings"] = added
        if stage == "fit" and trainer is not None:
            contract |= trainer_contract(trainer, phase.averaging) | dict(phase.optimizer_settings)
            if phase.epochs is not None:
                contract["max_steps"] = -1  # it only stops the fit, as max_time does
                contract["max_epochs"] = phase.epochs
            contract["flow_method"] = phase.flow.key
            contract["data"] = {} if data is None else data.contract()
            if code := self._digest_code(phase, data):
                contract["code"] = code
            contract["seed"] = self.seed(data)
        return to_jsonable(contract)  # type: ignore[no-any-return]

    def seed(self, data: VideoMattingDataModule | None) -> int:
        """Return the seed of ``lightning.seed_everything``, or else the seed of the data."""
        data_seed = 0 if data is None else data.seed
        return int(os.environ.get("PL_GLOBAL_SEED", data_seed))

    def _digest_code(
        self, phase: "PTQPhase", data: VideoMattingDataModule | None
    ) -> dict[str, str]:
        of_data = [] if data is None else [data, *data.sources]
        classes = (*phase._classes(), *map(type, of_data))
        if classes not in self._code:
            self._code[classes] = digest_classes(classes)
        return self._code[classes]


def own_settings(phase: "PTQPhase") -> dict[str, Any]:
    """Return the arguments that subclasses outside of ptq4vm have added to a phase."""
    names = sorted(custom_parameters(type(phase)))
    return {name: phase.arguments.get(name, getattr(phase, name, None)) for name in names}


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
        if trainer.min_epochs is None:  # Lightning fills it in like this when the fit starts
            callbacks["EarlyStopping"]["min_epochs"] = int(trainer.min_steps is not None)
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
