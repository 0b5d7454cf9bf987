"""What the user has stated, and where the other settings come from.

Settings are named by their paths, such as ``gac.lr``. A group's path stands for all of its
settings, and ``recipe.NAME`` for the choice of a shipped recipe. A recipe only gives defaults: they
yield to the rounding that the user has chosen, and to the values with which a run was started.
"""

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import yaml

from ptq4vm.errors import flat_settings
from ptq4vm.recipes import find_recipe, read_recipe, read_settings, recipes_folder
from ptq4vm.settings.phases import BlockReconstructionSettings
from ptq4vm.settings.quantize import Method, QuantizeSettings

UNSOLVED_STEPS, UNSOLVED_AFFINE_LR = 300, 1e-3
"""What a rounding needs that starts at the float weights. Solved weights need neither."""
_RECIPE = "recipe."
_DATA = (
    "num_sequences", "seq_length", "enlarge", "settle", "augment", "labels", "eval_clips",
    "eval_frames", "batch_size", "steps_per_epoch",
)  # fmt: skip
"""Arguments of the datamodule that a recipe can set, and that are stored as they are."""


def list_stated(words: Sequence[str]) -> set[str]:
    """Return the paths of the settings among options, and in files other than the shipped ones."""
    stated: set[str] = set()
    recipe = None
    for word, following in pairwise([*words, ""]):
        if not word.startswith("--"):
            continue
        name, has_value, value = word.removeprefix("--").partition("=")
        value = value if has_value else following
        is_inline = "\n" in value or value.startswith("{")  # the settings themselves
        if name != "config":
            stated.update(_inline_paths(value, f"{name}.") if is_inline else [name])
        elif is_inline:
            stated.update(_inline_paths(value, ""))
        elif Path(value).resolve().parent == recipes_folder().resolve():
            recipe = Path(value).stem  # its bases come before it
        elif not Path(value).resolve().is_relative_to(recipes_folder().parent.resolve()):
            stated.update(flat_settings(read_settings(Path(value))))
    return stated if recipe is None else stated | {f"{_RECIPE}{recipe}"}


def _inline_paths(text: str, prefix: str) -> Collection[str]:
    return flat_settings(yaml.safe_load(text), prefix) or [prefix.removesuffix(".")]


def is_stated(path: str, stated: Collection[str]) -> bool:
    """Return whether the user has given a setting, its whole group, or a part of it."""
    return _is_covered(path, stated) or any(name.startswith(f"{path}.") for name in stated)


def _is_covered(path: str, stated: Collection[str]) -> bool:
    return any(f"{path}.".startswith(f"{name}.") for name in stated)


def chosen_recipe(stated: Collection[str]) -> str | None:
    """Return the shipped recipe that the user has named, or has built on."""
    return next((name.removeprefix(_RECIPE) for name in stated if name.startswith(_RECIPE)), None)


def stated_options(stated: Collection[str], row: str, settings: QuantizeSettings) -> set[str]:
    """Return the names of the options that the user has given to a row of block reconstruction."""
    method = settings.methods[row]
    names = {name for name in method.options if is_stated(f"rows.{row}.options.{name}", stated)}
    for name, value in vars(settings.options(method)).items():
        # Of a whole object, the user has given what differs from its defaults.
        is_changed = value != getattr(BlockReconstructionSettings, name)
        path = f"block_reconstruction.{name}"
        if path in stated or (is_changed and is_stated(path, stated)):
            names.add(name)
    return names


def follow_rounding(settings: QuantizeSettings, stated: Collection[str]) -> QuantizeSettings:
    """Give rows with another rounding than the recipe's solver the steps and rates to learn it."""
    recipe = chosen_recipe(stated)
    shipped = {} if recipe is None else read_recipe(find_recipe(recipe))
    if shipped.get("block_reconstruction", {}).get("rounding") != "solved":
        return settings
    rows = dict(settings.methods)
    for key, method in settings.methods.items():
        options = settings.options(method)
        if not isinstance(options, BlockReconstructionSettings) or method.checkpoint is not None:
            continue
        if options.solves or not options.learn_rounding:
            continue
        if method.steps is None and not is_stated("block_steps", stated):
            rows[key] = replace(rows[key], steps=max(settings.block_steps, UNSOLVED_STEPS))
        has_rate = options.affine_lr > 0 or "affine_lr" in stated_options(stated, key, settings)
        if not has_rate and method.method is None:  # a published method has its own rates
            rates = {**method.options, "affine_lr": UNSOLVED_AFFINE_LR}
            rows[key] = replace(rows[key], options=rates)
    return settings if rows == settings.methods else replace(settings, rows=rows)


def with_stored(
    settings: QuantizeSettings, stored: Mapping[str, Any], stated: Collection[str]
) -> QuantizeSettings:
    """Return settings with the values of a run's ``settings.json``, except for the stated ones."""
    today = json.loads(json.dumps(settings.plain(), default=str))
    names = [name for name in vars(settings) if name in stored]
    # A published method is stored as its options.
    stated = [
        name.removesuffix("method") + "options" if _is_method(name) else name for name in stated
    ]
    values = _merge(today, {name: stored[name] for name in names}, stated, prefix="")
    if is_stated("rows", stated):
        values["rows"] = {key: values["rows"].get(key, row) for key, row in today["rows"].items()}
    if values == today:
        return settings
    values["rows"] = {key: _open_row(row) for key, row in values["rows"].items()}
    for group in ("qconfig", "block_reconstruction", "gac", "slim"):
        values[group] = type(getattr(settings, group))(**values.get(group, {}))
    return QuantizeSettings(**values)


def _is_method(path: str) -> bool:
    return path.startswith("rows.") and path.split(".")[2:] == ["method"]


def _open_row(row: Mapping[str, Any]) -> Method:
    checkpoint = row.get("checkpoint")
    return Method(**{**row, "checkpoint": checkpoint and Path(checkpoint)})


def _merge(
    today: Mapping[str, Any], stored: Mapping[str, Any], stated: Collection[str], prefix: str
) -> dict[str, Any]:
    """Return the stated values of today and the other ones of a run; it lacks later settings."""
    merged = {}
    for key in {**today, **stored}:
        path = f"{prefix}{key}"
        are_groups = isinstance(today.get(key), dict) and isinstance(stored.get(key), dict)
        if are_groups and not _is_covered(path, stated):
            merged[key] = _merge(today[key], stored[key], stated, f"{path}.")
            continue
        source = today if is_stated(path, stated) else stored
        if key in source:
            merged[key] = source[key]
    return merged


def data_arguments(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the numbers and flags among a datamodule's stored settings, as its arguments."""
    arguments = {name: stored[name] for name in _DATA if name in stored}
    if "size" in stored:
        arguments["height"], arguments["width"] = stored["size"]
    # These are stored only where they are set.
    arguments["colored_light"] = stored.get("colored_light") or 0.0
    arguments["public_people"] = bool(stored.get("public_people"))
    return arguments
