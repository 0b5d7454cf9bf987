"""Recipes as objects, for jobs that are started from Python."""

from pathlib import Path
from typing import Any, TypeVar

from jsonargparse import ArgumentParser

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.errors import PTQ4VMError
from ptq4vm.recipes import (
    find_configuration,
    names_sources,
    read_recipe,
    settings_of_run,
    with_bases,
)
from ptq4vm.settings.quantize import QuantizeSettings

Made = TypeVar("Made")


def open_settings(recipe: str | Path) -> QuantizeSettings:
    """Return the settings of a recipe.

    Args:
        recipe: name of a recipe, a YAML file, or ``settings.json`` of a run. Settings of the data
            and of the trainer aren't used.

    Raises:
        PTQ4VMError: There is no such recipe, or it has settings of another type.
    """
    fields = QuantizeSettings.__dataclass_fields__
    values = {name: value for name, value in _read(recipe).items() if name in fields}
    return _make(QuantizeSettings, values, recipe)


def open_clips(recipe: str | Path, clips: str | Path) -> VideoMattingDataModule:
    """Return calibration and evaluation clips as a recipe chooses them.

    Args:
        recipe: as for :func:`open_settings`.
        clips: a video or a folder of clips.

    Raises:
        PTQ4VMError: There is no such recipe, or it has settings of another type.
    """
    data = {**_read(recipe).get("data", {}), "root": str(clips)}
    source = data.get("source")
    is_auto = isinstance(source, dict) and source["class_path"].endswith("Auto")
    if not is_auto and not names_sources(with_bases(find_configuration(str(recipe)))):
        data["source"] = "Auto"  # the recipe has no source for clips in a folder
    return _make(VideoMattingDataModule, data, recipe)


def _read(recipe: str | Path) -> dict[str, Any]:
    path = find_configuration(str(recipe))
    return settings_of_run(path, own_clips=True) or read_recipe(path)


def _make(kind: type[Made], values: dict[str, Any], recipe: str | Path) -> Made:
    """Return an object of a class, whose arguments are checked and converted."""
    parser = ArgumentParser(exit_on_error=False)
    parser.add_class_arguments(kind, "made")
    try:
        return parser.instantiate(parser.parse_object({"made": values})).made  # type: ignore[no-any-return]
    except (TypeError, ValueError) as error:
        raise PTQ4VMError(f"{recipe} has a setting of another type: {error}") from error
