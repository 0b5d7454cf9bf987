"""The option ``--recipe`` of Lightning's subcommands."""

import json
import warnings
from typing import Any

from jsonargparse import Namespace

from ptq4vm.errors import PTQ4VMError, flat_settings
from ptq4vm.phases import BlockReconstructionModule, GACModule, SlimModule
from ptq4vm.phases.fitting.starts import bits_of_start, latest_checkpoint
from ptq4vm.pipeline.fit_recipe import Phase, phase_defaults, recipe_arguments, rows_of
from ptq4vm.pipeline.recipe import open_recipe
from ptq4vm.recipes import find_configuration, read_recipe
from ptq4vm.settings.choices import import_class
from ptq4vm.settings.qconfig import QConfig
from ptq4vm.settings.quantize import AUTO
from ptq4vm.settings.stated import UNSOLVED_AFFINE_LR, list_stated
from ptq4vm.settings.targets import find_target

_PHASES: dict[type, Phase] = {
    GACModule: "gac",
    BlockReconstructionModule: "block_reconstruction",
    SlimModule: "slim",
}


def recipe_words(given: Namespace, resumed: str | None = None) -> list[str]:
    """Return the settings of the ``recipe`` as a configuration, which precedes the user's own.

    Args:
        given: the user's settings, without defaults.
        resumed: Lightning checkpoint that the command resumes from.

    Raises:
        PTQ4VMError: There is no such recipe, a fit can't run it, or it has no model to start from.
    """
    if given.get("recipe") is None or "model.class_path" not in given:
        return []
    kind = import_class(given.model.class_path)
    phase = next((name for base, name in _PHASES.items() if issubclass(kind, base)), None)
    stated = flat_settings(given.get("model.init_args", Namespace()).as_dict())
    if phase is None:
        if given.recipe == "auto":
            return []
        raise PTQ4VMError(f"Recipes have no settings for {kind.__name__}. Leave --recipe out.")
    bits = stated.get("qconfig.bits", QConfig().bits)
    if phase == "gac":
        if "checkpoint" not in stated:  # the parser asks for it
            return []
        bits = bits_of_start(latest_checkpoint(given.model.init_args.checkpoint))
    if given.recipe == "auto":
        arguments = phase_defaults("auto", phase, bits)
        target = arguments.get("target")
        if target and _is_for_another_runtime(stated, target):
            del arguments["target"]
    elif resumed is not None and _has_several_rows(given.recipe, phase):
        arguments = _without_rows(given.recipe, phase)
    else:
        arguments = _named_recipe(given.recipe, phase, stated, bits)
    has_other_rounding = (
        stated.get("rounding", stated.get("rounding.class_path", "solved")) != "solved"
    )
    if (
        has_other_rounding
        and arguments.get("rounding") == "solved"
        and stated.get("learn_rounding", True)
    ):
        arguments.setdefault("affine_lr", UNSOLVED_AFFINE_LR)
    model = {"class_path": given.model.class_path, "init_args": arguments}
    return [f"--config={json.dumps({'model': model})}"]


def stated_settings(words: list[str], given: Namespace) -> set[str]:
    """Return the paths that the user's options, files and recipe set, without ``init_args``."""
    paths = {path.replace(".init_args.", ".") for path in list_stated(words)}
    if given.get("recipe") not in (None, "auto"):
        for path in open_recipe(given.recipe).stated:
            group, _, name = path.partition(".")
            if group == "rows":
                name = path.partition(".options.")[2]
            if group in ("qconfig", "target"):
                paths.add(f"model.{path}")
            elif name and group in ("rows", *_PHASES.values()):
                paths.add(f"model.{name}")
    return paths - {"model"}  # which names the class


def _is_for_another_runtime(stated: dict[str, Any], target: str) -> bool:
    """Return whether the user has chosen quantizers that this target wouldn't choose."""
    placement = stated.get("qconfig.placement", QConfig().placement)
    is_symmetric = stated.get("qconfig.activation_grid") == "symmetric"
    return is_symmetric or placement not in find_target(target).placements


def _has_several_rows(name: str, phase: Phase) -> bool:
    return phase != "slim" and len(rows_of(open_recipe(name).settings, phase)) > 1


def _without_rows(name: str, phase: Phase) -> dict[str, Any]:
    """Return the arguments that version 0.2 took from a recipe, so that its fits resume."""
    warnings.warn(
        f"This fit runs the general settings of the recipe {name}, and none of its rows.",
        stacklevel=1,
    )
    settings = read_recipe(find_configuration(name))
    arguments = dict(settings.get(phase, {}))
    if phase == "block_reconstruction":
        arguments |= {key: settings[key] for key in ("qconfig", "target") if key in settings}
    return arguments


def _named_recipe(name: str, phase: Phase, stated: dict[str, Any], bits: str) -> dict[str, Any]:
    """Return the arguments of a recipe that the user has named, and say what the fit keeps."""
    recipe = open_recipe(name)
    arguments = recipe_arguments(recipe, name, phase)
    planned = recipe.settings.bits
    if phase == "slim" and not recipe.settings.slim_steps:
        warnings.warn(
            f"The recipe {name} has no slim decoder. For tuned settings, use --recipe fast.",
            stacklevel=1,
        )
    if phase == "block_reconstruction":
        if recipe.settings.slim_steps and stated.get("slim") is None:
            warnings.warn(
                f"The recipe {name} begins with a slim decoder, but this fit keeps the full one. "
                "For a slim model, run fit/slim.yaml first, and add --model.slim runs/slim.",
                stacklevel=1,
            )
        if "qconfig.bits" not in stated and len(planned) == 1 and AUTO not in planned:
            bits = arguments["qconfig"]["bits"] = planned[0]
    kept = [] if phase == "slim" or bits in planned else [f"{bits} instead of {', '.join(planned)}"]
    for key, value in flat_settings(arguments).items():
        if key in stated and stated[key] != value:
            kept.append(f"{key} {stated[key]} instead of {value}")
    warnings.warn(
        f"The recipe {name} gives this fit its method. The fit keeps its own "
        f"{', '.join([*kept, 'steps, data and trainer'])}; `ptq4vm quantize` runs a whole recipe.",
        stacklevel=1,
    )
    return arguments
