"""Load recipes into `Recipe` objects, with the same parser as `ptq4vm quantize`."""

import warnings
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import cache
from pathlib import Path
from typing import Any

import lightning.pytorch as L
import yaml
from jsonargparse import ArgumentError, ArgumentParser, Namespace, get_loader, set_loader

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.errors import PTQ4VMError
from ptq4vm.pipeline.run.row_files import read_rows
from ptq4vm.recipes import find_configuration, parse_config, read_settings, recipes_folder
from ptq4vm.settings.batches import BATCH_ARGUMENTS
from ptq4vm.settings.choices import Choice
from ptq4vm.settings.fit_files import GAC
from ptq4vm.settings.network import merge_network
from ptq4vm.settings.quantize import QuantizeSettings
from ptq4vm.settings.resolve import add_job_settings, list_stated, resolve
from ptq4vm.settings.sizes import parse_size
from ptq4vm.settings.sources import read_sources

# Register the loader under a separate name, to leave the calling program's parsers unaffected.
_load_yaml = get_loader("yaml")
set_loader("ptq4vm", lambda text: parse_config(text, _load_yaml), (yaml.YAMLError, UnicodeError))


@dataclass(frozen=True)
class Recipe:
    """Arguments of `quantize` that a recipe sets. The defaults apply if there is no recipe."""

    settings: QuantizeSettings = field(default_factory=QuantizeSettings)
    data: Any = None
    output: Path = Path("runs/quantize")
    weights: str = "official"
    downsample_ratio: float = 1.0
    trainer: dict[str, Any] = field(default_factory=dict)
    size: tuple[int, int] | None = None
    tolerance: float = 5e-4
    export: bool = True
    network: Choice = "rvm_mobilenetv3"
    name: str | None = None
    """Name of the shipped recipe that the settings build on."""


def read_job(config: Namespace, words: Sequence[str], stated: Collection[str] = ()) -> Recipe:
    """Build a `Recipe` from argv and its parsed, instantiated settings.

    Args:
        config: the settings.
        words: the argv.
        stated: dotted names of the settings that the user gave.
    """
    sources = read_sources(words)
    recipes = [each.file.stem for each in sources if each.file and each.is_in(recipes_folder())]
    names = [item.name for item in fields(QuantizeSettings)]
    settings = QuantizeSettings(**{name: config[name] for name in names})
    _warn_of_unused(settings, words)
    folders = [each.file.parent for each in sources if each.file and "rows" in each.settings]
    return Recipe(
        read_rows(settings, stated, *folders[-1:]),
        output=config.output or Recipe.output,
        weights=config.weights or Recipe.weights,  # None if the run used an in-memory model
        trainer=vars(config.trainer),
        size=None if config.size is None else parse_size(config.size),
        network=merge_network(sources) or config.network,
        name=recipes[-1] if recipes else None,  # the others are its bases
        **{key: config[key] for key in ("data", "downsample_ratio", "tolerance", "export")},
    )


def _warn_of_unused(settings: QuantizeSettings, words: Sequence[str]) -> None:
    """Warn of options for GAC in a run without it. Files may hold them for later rows."""
    options = [word.partition("=")[0] for word in words if word.startswith("--gac")]
    if options and all(row.phase != GAC for row in settings.methods.values()):
        message = f"{options[0]} has no effect, since no row runs GAC. Add a row with a `start`."
        warnings.warn(message, stacklevel=2)


def open_recipe(recipe: str | Path, clips: str | Path | None = None) -> Recipe:
    """Load a recipe the way ``ptq4vm quantize --config RECIPE --data CLIPS`` does.

    Args:
        recipe: name of a recipe, a YAML file, or ``settings.json`` of a run.
        clips: a video or a folder of clips; None for the default data.

    Raises:
        PTQ4VMError: There is no such recipe, or it has invalid settings.
    """
    path = find_configuration(str(recipe))
    words = resolve([path], None if clips is None else str(clips))
    parser = _parser()
    try:
        parsed = parser.parse_args(words)
        if clips is None:
            parsed.data = parser.get_defaults().data
        config = parser.instantiate(parsed)
    except (ArgumentError, TypeError, ValueError) as error:
        raise PTQ4VMError(f"{recipe} has an invalid setting: {error}") from error
    job = read_job(config, words, list_stated([path]))
    # Don't inherit `output` from a base file: name the run folder after this file instead.
    names_output = path.suffix == ".json" or "output" in read_settings(path)
    output = config.output if names_output and config.output else Path("runs", path.stem)
    defaults = vars(parser.get_defaults().trainer)
    trainer = {name: value for name, value in job.trainer.items() if value != defaults[name]}
    return replace(job, output=output, trainer=trainer)


@cache
def _parser() -> ArgumentParser:
    parser = ArgumentParser(exit_on_error=False, parser_mode="ptq4vm")
    add_job_settings(parser)
    add_data_settings(parser)
    add_trainer_settings(parser)
    return parser


def add_data_settings(parser: ArgumentParser) -> None:
    """Add the ``data`` options, except the batch settings that each phase sets itself."""
    parser.add_class_arguments(VideoMattingDataModule, "data", skip=set(BATCH_ARGUMENTS))


def add_trainer_settings(parser: ArgumentParser) -> None:
    """Add the ``trainer`` options, except the options that each phase sets itself."""
    skip = {"max_epochs", "max_steps", "default_root_dir", "num_sanity_val_steps"}
    skip |= {f"limit_{stage}_batches" for stage in ("train", "val", "test", "predict")}
    parser.add_class_arguments(L.Trainer, "trainer", skip=skip, instantiate=False)
    parser.set_defaults({"trainer.devices": None})  # distinguishes an explicit "auto" from unset
