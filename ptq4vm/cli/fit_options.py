"""Options of Lightning's subcommands that depend on each other, and those that are refused."""

import os
from collections.abc import Collection
from pathlib import Path
from typing import Any

from jsonargparse import Namespace

from ptq4vm.earlier.recipe_values import SLIM_FIT_CHANGED_IN_0_3
from ptq4vm.errors import PTQ4VMError, flat_settings
from ptq4vm.phases.fitting.checkpoints import CONTRACT, WholeCheckpoints, has_earlier_framing
from ptq4vm.phases.fitting.starts import find_start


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


def keep_earlier_slim(settings: Namespace, resumed: str | None, stated: Collection[str]) -> None:
    """Let a slim fit of version 0.2 resume with the values that the shipped files had.

    Args:
        settings: settings of the command; they are changed in place.
        resumed: Lightning checkpoint of the fit.
        stated: paths of the settings that the user has given. They stay.
    """
    if resumed is None or "model.init_args.crop" not in settings or not Path(resumed).is_file():
        return
    content = WholeCheckpoints().load_checkpoint(resumed)
    if not has_earlier_framing(content):
        return
    begun = flat_settings(content.get(CONTRACT, {}))
    for name, path in SLIM_FIT_CHANGED_IN_0_3.items():
        if name in begun and not {path, path.replace("init_args.", "")} & {*stated}:
            settings[path] = begun[name]


def optimizer_settings(settings: Namespace) -> dict[str, Any]:
    """Return the optimizer and the scheduler that replace the phase's own, if any."""
    names = [name for name in ("optimizer", "lr_scheduler") if settings.get(name) is not None]
    return {name: settings[name].as_dict() for name in names}
