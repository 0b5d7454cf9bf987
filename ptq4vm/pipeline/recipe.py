"""Recipes as objects, read by the same parser as the options of `ptq4vm quantize`."""

import warnings
from collections.abc import Collection
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

import lightning.pytorch as L
import yaml
from jsonargparse import ArgumentError, ArgumentParser, get_loader, set_loader

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.errors import PTQ4VMError
from ptq4vm.recipes import find_configuration, read_settings
from ptq4vm.settings.choices import Choice
from ptq4vm.settings.quantize import QuantizeSettings
from ptq4vm.settings.resolve import add_job_settings, resolve
from ptq4vm.settings.sizes import parse_size
from ptq4vm.settings.stated import follow_rounding, list_stated
from ptq4vm.yaml_files import parse_yaml

# Under a name of its own, so that other parsers of the caller's program stay as they are.
_load_yaml = get_loader("yaml")
set_loader("ptq4vm", lambda text: parse_yaml(text, _load_yaml), (yaml.YAMLError, UnicodeError))


@dataclass(frozen=True)
class Recipe:
    """Arguments of `quantize` as a recipe gives them; the defaults are those without a recipe."""

    settings: QuantizeSettings = field(default_factory=QuantizeSettings)
    data: Any = None
    output: Path = Path("runs/quantize")
    weights: str = "official"
    downsample_ratio: float = 1.0
    trainer: dict[str, Any] = field(default_factory=dict)
    size: tuple[int, int] | None = None
    tolerance: float = 5e-4
    export: bool = True
    stated: Collection[str] = ()
    """Paths of the settings that the user's own files give."""
    network: Choice = "rvm_mobilenetv3"


def open_recipe(recipe: str | Path, clips: str | Path | None = None) -> Recipe:
    """Return all that a recipe sets, as ``ptq4vm quantize --config RECIPE --data CLIPS`` reads it.

    Args:
        recipe: name of a recipe, a YAML file, or ``settings.json`` of a run.
        clips: a video or a folder of clips; None to leave out the data.

    Raises:
        PTQ4VMError: There is no such recipe, or it has invalid settings.
    """
    path = find_configuration(str(recipe))
    words, notes = resolve([path], None if clips is None else str(clips))
    for note in notes:
        warnings.warn(note, DeprecationWarning, stacklevel=2)
    parser = ArgumentParser(exit_on_error=False, parser_mode="ptq4vm")
    add_job_settings(parser)
    add_data_settings(parser)
    add_trainer_settings(parser)
    try:
        parsed = parser.parse_args(words)
        if clips is None:
            parsed.data = parser.get_defaults().data
        config = parser.instantiate(parsed)
    except (ArgumentError, TypeError, ValueError) as error:
        raise PTQ4VMError(f"{recipe} has an invalid setting: {error}") from error
    usual = vars(parser.get_defaults().trainer)
    # A file that only inherits a run folder gets one of its own name.
    names_output = path.suffix == ".json" or "output" in read_settings(path)
    settings = QuantizeSettings(
        **{item.name: config[item.name] for item in fields(QuantizeSettings)}
    )
    stated = list_stated(words)
    return Recipe(
        follow_rounding(settings, stated),
        data=None if clips is None else config.data,
        output=config.output if names_output and config.output else Path("runs", path.stem),
        weights=config.weights or Recipe.weights,  # a run of a model in memory names none
        downsample_ratio=config.downsample_ratio,
        trainer={key: value for key, value in vars(config.trainer).items() if value != usual[key]},
        size=None if config.size is None else parse_size(config.size),
        tolerance=config.tolerance,
        export=config.export,
        stated=stated,
        network=config.network,
    )


def open_settings(recipe: str | Path) -> QuantizeSettings:
    """Return the bits, methods and steps of a recipe; see :func:`open_recipe`."""
    return open_recipe(recipe).settings


def open_clips(recipe: str | Path, clips: str | Path) -> VideoMattingDataModule:
    """Return calibration and evaluation clips as a recipe chooses them; see :func:`open_recipe`."""
    return open_recipe(recipe, clips).data  # type: ignore[no-any-return]


def add_data_settings(parser: ArgumentParser) -> None:
    """Add the group ``data``, without what each phase chooses itself."""
    skip = {"batch_size", "steps_per_epoch"}
    parser.add_class_arguments(VideoMattingDataModule, "data", skip=skip)


def add_trainer_settings(parser: ArgumentParser) -> None:
    """Add the group ``trainer``, without what each phase chooses itself."""
    skip = {"max_epochs", "max_steps", "default_root_dir", "num_sanity_val_steps"}
    skip |= {f"limit_{stage}_batches" for stage in ("train", "val", "test", "predict")}
    parser.add_class_arguments(L.Trainer, "trainer", skip=skip, instantiate=False)
    parser.set_defaults({"trainer.devices": None})  # tells "auto" from nothing
