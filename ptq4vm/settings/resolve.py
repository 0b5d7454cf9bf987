"""Resolution of recipes, files and options into `quantize` settings, for the CLI and Python."""

import json
from collections.abc import Iterator, Sequence
from graphlib import CycleError
from pathlib import Path
from typing import Any

from jsonargparse import ArgumentParser

from ptq4vm.errors import PTQ4VMError
from ptq4vm.migrations.formats import upgrade
from ptq4vm.migrations.runs import row_order
from ptq4vm.recipes import (
    DEFAULT_RECIPE,
    find_classes_beside,
    find_recipe,
    names_sources,
    read_settings,
    settings_of_run,
    with_bases,
    with_decoded_files,
)
from ptq4vm.settings.batches import with_one_batch_size
from ptq4vm.settings.choices import Choice
from ptq4vm.settings.file_kinds import QUANTIZE, require_command
from ptq4vm.settings.fit_files import BIQ, GAC, find_fit_files, phase_settings, shared_settings
from ptq4vm.settings.method import DEFAULT_ROWS
from ptq4vm.settings.quantize import AUTO, QuantizeSettings
from ptq4vm.settings.sources import read_sources

Layer = Path | dict[str, Any]
"""A file of a job, or the settings that a fit file gives it."""
_BUILTIN = "builtin"
"""Name of the built-in clips. An existing folder with this name takes precedence."""


def resolve(
    configurations: Sequence[Path], clips: str | None = None, options: Sequence[str] = ()
) -> list[str]:
    """Build the argv of a job, from lowest to highest precedence: bases, files, clips, options.

    Files without ``rows`` extend the default recipe. Each file overrides the fits that it names.

    Args:
        configurations: YAML files, or ``settings.json`` of runs. Their classes become importable.
        clips: a video, a folder of clips or ``builtin``; None to use the configured clips.
        options: command-line arguments, such as ``--block_steps=8``.

    Returns:
        The argv for a parser set up by :func:`add_job_settings`.

    Raises:
        PTQ4VMError: A base is missing, a file is meant for another command, or the settings of a
            run are damaged.
    """
    files = []
    for configuration in configurations:
        chain = with_bases(configuration)
        require_command(QUANTIZE, chain)
        files += chain
    find_classes_beside(files)
    default = [] if _has_rows(files) else with_bases(find_recipe(DEFAULT_RECIPE))
    layers = [*with_fits(default), *_shared_by_rows(files, options), *with_fits(files)]
    argv = []
    for layer in layers:
        run = _read_run(layer, custom_clips=clips is not None) if isinstance(layer, Path) else layer
        argv.append(f"--config={layer if run is None else json.dumps(run, default=str)}")
    argv += ["--base=null", "--fits=null"]  # these files are included above
    if clips == _BUILTIN and not Path(_BUILTIN).exists():
        argv += ["--data.source=Builtin", "--data.evaluation=null"]
    elif clips is not None:
        settings = [read_settings(each) if isinstance(each, Path) else each for each in layers]
        argv += [] if names_sources(settings) else ["--data.source=Auto"]
        argv.append(f"--data.root={clips}")
    return with_decoded_files([*argv, *with_one_batch_size(options)])


def list_stated(configurations: Sequence[Path], options: Sequence[str] = ()) -> set[str]:
    """Return the dotted names of the settings that the user's own files and options have."""
    files = [f"--config={file}" for path in configurations for file in with_bases(path)]
    sources = read_sources([*files, *with_one_batch_size(options)])
    paths = [path for source in sources if not source.is_shipped for path in source.paths]
    return {".".join(path.split(".")[:2]) for path in paths}


def _has_rows(files: Sequence[Path]) -> bool:
    return any("rows" in read_settings(file) for file in files)


def with_fits(files: Sequence[Path]) -> Iterator[Layer]:
    """Yield each file after the settings of its ``fits``."""
    for file in files:
        fits = read_settings(file).get("fits") or {}
        if not isinstance(fits, dict) or fits.keys() - {BIQ, GAC}:
            raise PTQ4VMError(f"Expected fits in {file} for {BIQ} or {GAC}, got {fits!r}.")
        for phase, names in fits.items():
            yield from (phase_settings(fit, phase) for fit in find_fit_files(names, file.parent))
        yield file


def _shared_by_rows(files: Sequence[Path], options: Sequence[str]) -> Iterator[Layer]:
    """Yield the bits, the target and the clips of the rows' fit files; the first row's last."""
    folder = Path()
    rows: dict[str, Any] = {}
    for source in read_sources([*(f"--config={file}" for file in files), *options]):
        if isinstance(given := source.settings.get("rows"), dict):
            if source.file is not None:
                folder, rows = source.file.parent, {}
            rows |= {key: row["config"] for key, row in given.items() if _names_files(row)}
    for names in reversed(rows.values()):
        fits = find_fit_files(names, folder)
        find_classes_beside(fits)
        yield from map(shared_settings, fits)


def _names_files(row: Any) -> bool:
    return isinstance(row, dict) and isinstance(row.get("config"), str | list)


def add_job_settings(parser: ArgumentParser) -> None:
    """Add all `quantize` settings except ``data`` and ``trainer``, which need Lightning."""
    parser.add_argument(
        "--config", action="config", help="YAML file; may be repeated, later files take precedence"
    )
    for name, kind, default, text in (
        ("base", str | None, None, "in a YAML file: path of the file with its defaults"),
        ("fits", dict[str, Any] | None, None, "in a YAML file: fit files with defaults, by phase"),
        ("network", Choice, "rvm_mobilenetv3", "name, or path of a function that returns it"),
        ("weights", str, "official", "official, or a file of float weights"),
        ("downsample_ratio", float, 1.0, "fraction of the frame size at which the body works"),
        ("output", Path | None, None, "run folder; by default a new one in runs"),
        ("export", bool, True, "export the models and measure their speed"),
        ("size", str | None, None, "frame size to time and to export models for, e.g. 720x1280"),
        ("tolerance", float, 5e-4, "largest mean difference of an exported model's alpha"),
    ):
        parser.add_argument(f"--{name}", type=kind, default=default, help=text)
    parser.add_class_arguments(QuantizeSettings)


def _read_run(path: Path, custom_clips: bool) -> dict[str, Any] | None:
    """Convert a run's ``settings.json``, of any version, to a config; None for other files."""
    stored = read_settings(path)
    data = stored.get("data")
    if not isinstance(data, dict) or "sources" not in data:
        return None
    stored = upgrade("run", stored, path)
    try:
        settings = settings_of_run(path, custom_clips, stored)
        if settings is None:
            return None
        if AUTO not in settings["bits"]:
            settings["budget"] = None  # it has no effect
        if isinstance(settings["budget"], str):
            raise PTQ4VMError(
                f"{path} has a budget of {settings['budget']}, which this version can't express. "
                "Use the run's recipe, with a --budget above the operations of W4A4."
            )
        table = path.with_name("metrics.json")
        results = upgrade("results", read_settings(table), table, settings=stored)
        order = row_order(stored["rows"], results, list(DEFAULT_ROWS))
        return {**settings, "rows": {name: stored["rows"][name] for name in order}}
    except (AttributeError, CycleError, LookupError, TypeError, ValueError) as error:
        raise PTQ4VMError(f"{path} is damaged ({error!r}). Use the run's recipe.") from error
