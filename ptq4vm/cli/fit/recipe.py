"""The option ``--recipe`` of Lightning's subcommands."""

import json
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from jsonargparse import Namespace

from ptq4vm.cli.fit.checkpoints import choose_start, given_seed
from ptq4vm.errors import PTQ4VMError, flat_settings
from ptq4vm.phases import BlockReconstructionModule, GACModule, SlimModule
from ptq4vm.phases.fitting.initial_model import initial_bits
from ptq4vm.phases.fitting.resume_fingerprint import to_jsonable
from ptq4vm.pipeline.fit.recipe import Phase, choose_recipe, recipe_arguments
from ptq4vm.pipeline.recipe import Recipe, open_recipe
from ptq4vm.settings.choices import import_class
from ptq4vm.settings.explicit import Source, last_source
from ptq4vm.settings.notices import RETRAIN_OPTIONS
from ptq4vm.settings.qconfig import QConfig
from ptq4vm.settings.quantize import AUTO
from ptq4vm.settings.targets import find_target

_PHASES: dict[type, Phase] = {
    GACModule: "gac",
    BlockReconstructionModule: "block_reconstruction",
    SlimModule: "slim",
}
_NONE: tuple[list[str], list[str], list[Source]] = ([], [], [])


def recipe_argv(
    given: Namespace, scored: str | Path | None = None, given_sources: Sequence[Source] = ()
) -> tuple[list[str], list[str], list[Source]]:
    """Return messages about the recipe, a ``--config`` to put first, and its sources.

    All three lists are empty for a fit without a recipe.

    Args:
        given: the user's settings, without defaults.
        scored: the checkpoint or the result that the command scores; None for a fit.
        given_sources: the config files and options behind ``given``.

    Raises:
        PTQ4VMError: The recipe is unknown or can't run as a fit, or the initial model is missing.
    """
    if given.get("recipe") is None or "model.class_path" not in given:
        return _NONE
    kind = import_class(given.model.class_path)
    phase = next((name for base, name in _PHASES.items() if issubclass(kind, base)), None)
    stated = flat_settings(given.get("model.init_args", Namespace()).as_dict())
    if phase is None:
        if given.recipe == "auto":
            return _NONE
        raise PTQ4VMError(f"Recipes have no settings for {kind.__name__}. Leave --recipe out.")
    bits = stated.get("qconfig.bits", QConfig().bits)
    if phase == "gac":
        if "checkpoint" not in stated:  # the parser will report the missing argument
            return _NONE
        start, _ = choose_start(given.model.init_args.checkpoint, given_seed(given), {}, scored)
        bits = initial_bits(start)
    name = choose_recipe(phase, bits) if given.recipe == "auto" else given.recipe
    recipe = open_recipe(name)
    if given.recipe == "auto":
        arguments = recipe_arguments(recipe, name, phase)
        if "target" in arguments and _is_for_another_runtime(stated, arguments["target"]):
            del arguments["target"]
    else:
        arguments = _named_recipe(recipe, name, phase, stated, bits)
    notes = [f"recipe      {name}, for the method alone"]
    if any(map(_is_short_trial, given_sources)):
        rates = _rates_for_batch(recipe)
        arguments = {key: value for key, value in arguments.items() if key not in rates}
    model = {"class_path": given.model.class_path, "init_args": to_jsonable(arguments)}
    sources = [_as_fit(source, phase) for source in recipe.sources]
    return notes, [f"--config={json.dumps({'model': model})}"], sources


def _rates_for_batch(recipe: Recipe) -> set[str]:
    """Return the retraining rates that a shipped recipe has tuned for its total batch."""
    rates = set()
    row_options = [row.options for row in recipe.settings.methods.values()]
    for name in RETRAIN_OPTIONS:
        source = last_source(recipe.sources, f"block_reconstruction.{name}")
        total = source.settings.get("block_global_batch_size")
        if source.is_shipped and total and not any(name in options for options in row_options):
            rates.add(name)
    return rates


def _is_short_trial(source: Source) -> bool:
    """Return whether a file leaves its method to ``recipe: auto``, and has no total batch."""
    paths = source.paths
    is_solved = paths.get("model.rounding", "solved") == "solved"
    may_retrain = is_solved and paths.get("model.learn_rounding", True)
    return paths.get("recipe") == "auto" and may_retrain and not paths.get("data.global_batch_size")


def _as_fit(source: Source, phase: Phase) -> Source:
    """Convert the settings in a recipe file to the keys that a fit uses."""
    model = {key: source.settings[key] for key in source.settings.keys() & {"qconfig", "target"}}
    model |= source.settings.get(phase) or {}
    for row in (source.settings.get("rows") or {}).values():
        if row.get("method"):  # a published method has its own learning rates
            model["affine_lr"] = None
        model |= row.get("options", {})
    follows = source.settings.get("follow_rounding")
    return Source({"model": model, "follow_rounding": follows}, source.file)


def _is_for_another_runtime(stated: dict[str, Any], target: str) -> bool:
    """Return True if the user's explicit quantizer settings don't suit this target."""
    placement = stated.get("qconfig.placement", QConfig().placement)
    is_symmetric = stated.get("qconfig.activation_grid") == "symmetric"
    return is_symmetric or placement not in find_target(target).placements


def _named_recipe(
    recipe: Recipe, name: str, phase: Phase, stated: dict[str, Any], bits: str
) -> dict[str, Any]:
    """Return the arguments of an explicit recipe, and warn where the fit departs from it."""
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
    for key, value in flat_settings(to_jsonable(arguments)).items():
        if key in stated and stated[key] != value:
            kept.append(f"{key} {stated[key]} instead of {value}")
    warnings.warn(
        f"The recipe {name} gives this fit its method. The fit keeps its own "
        f"{', '.join([*kept, 'steps, data and trainer'])}; `ptq4vm quantize` runs a whole recipe.",
        stacklevel=1,
    )
    return arguments
