"""Read the fit files of rows into their settings, so that a run describes itself without them."""

from collections.abc import Collection
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from ptq4vm.errors import PTQ4VMError, flat_settings
from ptq4vm.fit.loader import read_fit
from ptq4vm.settings.batches import BATCH_ARGUMENTS
from ptq4vm.settings.fit_files import COUNTS, FILES, LAUNCH, SHARED, find_fit_files
from ptq4vm.settings.method import Method
from ptq4vm.settings.quantize import QuantizeSettings


def read_rows(
    settings: QuantizeSettings, stated: Collection[str], folder: Path = Path()
) -> QuantizeSettings:
    """Replace the names of fit files by their content, except what all rows share.

    Args:
        settings: settings of the run.
        stated: dotted names of the run's settings that the user gave. They override the files.
        folder: where the files are looked for first.
    """
    if not any(row.fit_files for row in settings.methods.values()):
        return settings
    rows = {
        name: replace(row, config=_read(row, settings, stated, folder)) if row.fit_files else row
        for name, row in settings.methods.items()
    }
    return replace(settings, rows=rows)


def list_changed(settings: QuantizeSettings) -> set[str]:
    """Return the dotted names of the settings that differ from their defaults."""
    given, defaults = (flat_settings(asdict(each)) for each in (settings, QuantizeSettings()))
    changed = [name for name, value in given.items() if value != defaults.get(name)]
    return {".".join(name.split(".")[:2]) for name in changed}


def _read(
    row: Method, settings: QuantizeSettings, stated: Collection[str], folder: Path
) -> dict[str, Any]:
    fit = read_fit(find_fit_files(row.fit_files, folder), has_start=row.start is not None)
    arguments = fit["model"].setdefault("init_args", {})
    if row.start is None and "checkpoint" in arguments:
        raise PTQ4VMError(
            f"The fit of the row {row.title!r} starts from a quantized model. Give the row a "
            "`start`: an earlier row, which may have that model as its `checkpoint`."
        )
    for name in (*SHARED, *FILES):
        arguments.pop(name, None)
    if qconfig := _without(arguments.pop("qconfig", {}), "qconfig", {*stated, "qconfig.bits"}):
        arguments["qconfig"] = qconfig
    for name, value in vars(getattr(settings, row.phase)).items():
        if f"{row.phase}.{name}" in stated:
            arguments[name] = value

    data = {name: value for name, value in fit.get("data", {}).items() if name in BATCH_ARGUMENTS}
    trainer = {name: value for name, value in fit.get("trainer", {}).items() if name not in LAUNCH}
    config = {name: fit[name] for name in ("model", "optimizer", "lr_scheduler") if fit.get(name)}
    config |= {"data": data, "trainer": _without(trainer, "trainer", stated)}
    for name, (section, key) in COUNTS[row.phase].items():
        if name in stated:
            config[section][key] = getattr(settings, name)
    return config


def _without(values: dict[str, Any], group: str, stated: Collection[str]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if f"{group}.{name}" not in stated}
