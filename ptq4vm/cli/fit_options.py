"""Options of Lightning's subcommands that depend on each other, and those that are refused."""

import os
from collections.abc import Collection
from dataclasses import fields
from pathlib import Path
from typing import Any

from jsonargparse import Namespace

from ptq4vm.errors import PTQ4VMError
from ptq4vm.phases import BlockReconstructionSettings, GACSettings, SlimSettings
from ptq4vm.phases.fitting.checkpoints import CONTRACT, WholeCheckpoints
from ptq4vm.phases.fitting.starts import find_start
from ptq4vm.settings.phases import RETRAINING_RATES
from ptq4vm.settings.stated import data_arguments, is_stated


def join_seeds(settings: Namespace, given: Namespace) -> None:
    """Let ``seed_everything`` and ``data.seed`` stand for each other if only one is given."""
    if "seed_everything" not in given:
        settings.seed_everything = settings.data.seed % 2**32  # Lightning takes no larger one
    elif "data.seed" not in given and not isinstance(settings.seed_everything, bool):
        settings.data.seed = settings.seed_everything


def require_effect(settings: Namespace) -> None:
    """Refuse settings that Lightning would accept and then ignore.

    Raises:
        PTQ4VMError: A scheduler has no optimizer, or a text has an interpolation.
    """
    if settings.get("lr_scheduler") is not None and settings.get("optimizer") is None:
        raise PTQ4VMError(
            "--lr_scheduler needs --optimizer: the phase's own optimizer has its own schedule. "
            "Give both, or neither."
        )
    for name, value in settings.items():
        if isinstance(value, str | Path) and "${" in os.path.expandvars(value):
            raise PTQ4VMError(
                f"{name} is {value}, but configurations have no interpolation. Write the value "
                "itself, or give it as an option."
            )


def keep_start(model: Namespace, resumed: str | None) -> None:
    """Let a resumed global calibration start from the same checkpoint as before."""
    if resumed is None or "checkpoint" not in model or not Path(resumed).is_file():
        return
    content = WholeCheckpoints().load_checkpoint(resumed)
    model.checkpoint = find_start(model.checkpoint, content) or model.checkpoint


def keep_begun(settings: Namespace, resumed: str | None, stated: Collection[str]) -> None:
    """Let a checkpoint supply what the user hasn't stated, whatever the shipped files say by now.

    Args:
        settings: settings of the command; they are changed in place.
        resumed: Lightning checkpoint of the fit.
        stated: paths of the settings that the user has given, without ``init_args``.
    """
    if resumed is None or not Path(resumed).is_file():
        return
    content = WholeCheckpoints().load_checkpoint(resumed)
    contract = content.get(CONTRACT)
    phase = settings.model.class_path.rpartition(".")[2]
    if not isinstance(contract, dict) or contract.get("phase") != phase:
        return  # the phase says what is wrong
    for path, value in _stored_arguments(content).items():
        key = path.replace("model.", "model.init_args.", 1)
        if key in settings and not is_stated(path, stated):
            settings[key] = value


def _stored_arguments(checkpoint: dict[str, Any]) -> dict[str, Any]:
    """Return the settings of a fit that recipes and shipped files give, by path."""
    contract = checkpoint[CONTRACT]
    arguments = {}
    for kind in (BlockReconstructionSettings, GACSettings, SlimSettings):
        for field in fields(kind):
            # A setting of a later version is None, but the rates of retraining may be chosen later.
            is_later = (
                field.default is None
                and field.name.removeprefix("retrain_") not in RETRAINING_RATES
            )
            if field.name not in ("flow", "flow_weights") and (field.name in contract or is_later):
                arguments[f"model.{field.name}"] = contract.get(field.name)
    arguments |= {f"model.qconfig.{name}": value for name, value in contract["qconfig"].items()}
    if "target" in checkpoint.get("hyper_parameters", {}):
        arguments["model.target"] = checkpoint["hyper_parameters"]["target"]
    if contract.get("data"):
        arguments |= {
            f"data.{name}": value for name, value in data_arguments(contract["data"]).items()
        }
    if "granularity" not in contract:  # block reconstruction sets its own epochs
        arguments["trainer.max_epochs"] = contract.get("max_epochs")
    return arguments


def optimizer_settings(settings: Namespace) -> dict[str, Any]:
    """Return the optimizer and the scheduler that replace the phase's own, if any."""
    names = [name for name in ("optimizer", "lr_scheduler") if settings.get(name) is not None]
    return {name: settings[name].as_dict() for name in names}
