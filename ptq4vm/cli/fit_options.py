"""Options of Lightning's subcommands that depend on each other, and those that are refused."""

import json
import os
from pathlib import Path
from typing import Any

from jsonargparse import Namespace

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import read_header
from ptq4vm.phases import BlockReconstructionModule, GACModule, SlimModule
from ptq4vm.phases.checkpoints import WholeCheckpoints
from ptq4vm.phases.starts import find_start, latest_checkpoint
from ptq4vm.quantizers import QConfig
from ptq4vm.settings.choices import import_class
from ptq4vm.settings.fit_recipe import phase_defaults


def recipe_words(given: Namespace) -> list[str]:
    """Return the settings of the ``recipe`` as a configuration, which precedes the user's own.

    Args:
        given: the user's settings, without defaults.

    Raises:
        PTQ4VMError: There is no such recipe, or no model to start from.
    """
    if given.get("recipe") is None or "model.class_path" not in given:
        return []
    kind = import_class(given.model.class_path)
    if issubclass(kind, GACModule) and "model.init_args.checkpoint" in given:
        start = latest_checkpoint(given.model.init_args.checkpoint)
        arguments = phase_defaults(given.recipe, "gac", read_header(start)["qconfig"]["bits"])
    elif issubclass(kind, BlockReconstructionModule):
        bits = given.get("model.init_args.qconfig.bits", QConfig().bits)
        arguments = phase_defaults(given.recipe, "block_reconstruction", bits)
    elif issubclass(kind, SlimModule):
        arguments = phase_defaults(given.recipe, "slim", "W8A8")
    else:
        return []
    model = {"class_path": given.model.class_path, "init_args": arguments}
    return [f"--config={json.dumps({'model': model})}"]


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


def optimizer_settings(settings: Namespace) -> dict[str, Any]:
    """Return the optimizer and the scheduler that replace the phase's own, if any."""
    names = [name for name in ("optimizer", "lr_scheduler") if settings.get(name) is not None]
    return {name: settings[name].as_dict() for name in names}
