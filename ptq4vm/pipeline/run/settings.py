"""Resolve the settings of a `quantize` run with the rules in :mod:`ptq4vm.settings.decide`."""

from collections.abc import Collection
from dataclasses import replace
from functools import partial
from pathlib import Path

from ptq4vm.errors import PTQ4VMError
from ptq4vm.migrations.jobs import why_not_resumable
from ptq4vm.models.base import MattingModel
from ptq4vm.pipeline.recipe import Recipe
from ptq4vm.pipeline.run.resume import has_same_clips, is_alike, list_runs
from ptq4vm.pipeline.stored_settings import as_json
from ptq4vm.reporting.run_folder import read_record
from ptq4vm.settings.batches import GLOBAL_BATCHES
from ptq4vm.settings.choices import require_known_classes
from ptq4vm.settings.decide import Job, Values, changed, data_arguments, decide, keep_stored
from ptq4vm.settings.explicit import chosen_recipe, is_explicit
from ptq4vm.settings.quantize import Method, QuantizeSettings


def decide_run(recipe: Recipe, network: MattingModel, numbered: bool = True) -> Recipe:
    """Return the recipe with its final settings and data, and with notes on what was adjusted.

    Args:
        recipe: the recipe as read from config files and options.
        network: the network to quantize. Its weights don't matter.
        numbered: also look for a run to resume in ``output_2``, ``output_3`` and so on.
    """
    only_biq = all(method.start is None for method in recipe.settings.methods.values())
    job = Job(
        recipe.sources,
        network,
        only_biq,
        partial(_resumed_settings, recipe, network.name, numbered),
    )
    values, notes = decide(_values_of(recipe) | {"target": recipe.target}, job)
    name = (
        chosen_recipe(recipe.stated) or "none: the given settings, and the defaults of --help=all"
    )
    return replace(_with_values(recipe, values), notes=[f"recipe      {name}", *notes])


def _values_of(recipe: Recipe) -> Values:
    settings = {**dict.fromkeys(GLOBAL_BATCHES), **recipe.settings.plain()}
    return as_json({**settings, "data": dict(recipe.data.hparams)})  # type: ignore[no-any-return]


def _with_values(recipe: Recipe, values: Values) -> Recipe:
    given, settings, data = _values_of(recipe), recipe.settings, recipe.data
    changes = changed(given, values)
    if "data" in changes:
        data = data._with_settings(**changed(given["data"], changes.pop("data")))
    for group in changes.keys() & {"qconfig", "block_reconstruction", "gac", "slim"}:
        changes[group] = type(getattr(settings, group))(**changes[group])
    if "rows" in changes:
        changes["rows"] = {
            key: settings.methods[key] if row == given["rows"].get(key) else _open_row(row)
            for key, row in changes["rows"].items()
        }
    return replace(recipe, settings=replace(settings, **changes), data=data)


def _open_row(row: Values) -> Method:
    checkpoint = row.get("checkpoint")
    return Method(**{**row, "checkpoint": checkpoint and Path(checkpoint)})


def _resumed_settings(
    recipe: Recipe, network: str, numbered: bool, values: Values
) -> tuple[Path, Values] | None:
    """Find a stored run that differs only in defaults; return its folder and settings.

    Every value that the user set explicitly, in that run or now, must match.
    """
    for folder, stored in list_runs(recipe.output, numbered):
        record = read_record(folder)
        stored_explicit = record.get("stated", ())
        is_other_recipe = chosen_recipe(stored_explicit) not in (None, chosen_recipe(recipe.stated))
        is_other_network = stored.get("network") != network
        if is_other_recipe or is_other_network or why_not_resumable(record):
            continue
        kept = {*recipe.stated, *stored_explicit}
        # A published method is stored as its options, so these count as explicit too.
        kept |= {path.replace(".method", ".options") for path in kept if path.endswith(".method")}
        if chosen_recipe(stored_explicit) is None:
            kept |= {"bits", "target"}  # these two distinguish most recipes
        try:
            begun = keep_stored(values, _stored_values(stored, recipe, values), kept)
            if "framing" not in stored["data"] and begun["data"]["framing"] is None:
                begun["data"] = begun["data"] | {"framing": "center"}  # "center" is never stored
            if is_explicit("rows", kept):
                begun["rows"] = {
                    key: begun["rows"].get(key, x) for key, x in values["rows"].items()
                }
            require_known_classes(begun, values, folder)
            run = _with_values(recipe, begun)
            now = stored | _values_of(run) | {"data": as_json(run.data.settings())}
        except PTQ4VMError:  # the stored values conflict with the user's settings
            continue
        is_changed = begun != values and is_alike(stored, now)
        if is_changed and (not numbered or has_same_clips(stored, run.data)):
            return folder, begun
    return None


def _stored_values(stored: Values, recipe: Recipe, values: Values) -> Values:
    """Convert ``settings.json``, which includes `Auto`'s choices, to the format of ``values``."""
    today = data_arguments(values["data"] | _with_values(recipe, values).data.settings())
    data = values["data"] | changed(today, data_arguments(stored["data"]))
    stored = {**dict.fromkeys(GLOBAL_BATCHES), **stored}
    return {name: stored[name] for name in vars(recipe.settings) if name in stored} | {"data": data}


def stated_options(stated: Collection[str], row: str, settings: QuantizeSettings) -> set[str]:
    """Return the names of the options that were set explicitly for a row."""
    method = settings.methods[row]
    names = {name for name in method.options if is_explicit(f"rows.{row}.options.{name}", stated)}
    options = settings.options(method)
    group = "block_reconstruction" if method.start is None else "gac"
    for name, value in vars(options).items():
        # If the user passed a whole settings object, only its non-default fields are explicit.
        is_changed = value != getattr(type(options), name)
        path = f"{group}.{name}"
        if path in stated or (is_changed and is_explicit(path, stated)):
            names.add(name)
    return names
