"""Which runs repeat one experiment with other seeds, and which of their scores can be compared."""

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from ptq4vm.errors import differences, flat_settings
from ptq4vm.results.coverage import SCORED
from ptq4vm.results.run_folder import FIT_TITLE, RunFolder
from ptq4vm.results.short_settings import chosen_names, join_mappings, without_chosen
from ptq4vm.settings.phases import without_unused_flow

Group = Sequence[RunFolder]
"""Runs that differ only in their seed."""

_SEED, _ROOT, _FILES = "data.seed", "data.root", "data.files"
_DRAWN = "content.calibration"
"""Hash of the calibration sequences, which are drawn with the seed."""
_STARTS = {"fit.start", "fit.slim"}
"""Checksums of the model from which a fit starts."""
_CODE = re.compile(r"(start\.)*(fit\.)?code\.")
"""Start of the keys of digests of custom classes."""
_DERIVED = ("content", "bits", "qconfig.bits", "fit.flow_method", "file", "format_version")
"""Settings that follow from others, or that each table has anyway."""


def group_by_settings(runs: Iterable[RunFolder]) -> list[list[RunFolder]]:
    """Return groups of runs with the same settings, data and scored clips, and other seeds."""
    groups: list[list[RunFolder]] = []
    for run in runs:
        for group in groups:
            is_new_draw = all(_seed_key(run) != _seed_key(other) for other in group)
            if is_new_draw and is_same_experiment(run, group[0]):
                group.append(run)
                break
        else:
            groups.append([run])
    return groups


def _start_settings(start: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the recorded settings of a start, and of its own start, as ``start.NAME``."""
    if not start or not start.get("settings"):
        return {}
    settings = dict(start["settings"])
    if earlier := _start_settings(start.get("start")):  # these replace their hash
        settings |= dict.fromkeys(_STARTS) | earlier
    return {f"start.{key}": value for key, value in settings.items()}


def _are_same(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    """Compare settings. Digests of 0.10 end with a hash of variables, which doesn't count."""
    first, second = without_unused_flow(first), without_unused_flow(second)
    for key in filter(_CODE.match, first.keys() | second.keys()):
        is_known = key in first and key in second
        for settings in (first, second):
            settings[key] = settings[key].split(":")[:2] if is_known else None
    return not differences(first, second)


def _seed_key(run: RunFolder) -> tuple[object, object]:
    """Return the seed of a run's steps, and its sequences, which ``data.seed`` alone may change."""
    content = run.settings.get("content") or {}
    return run.settings["data"].get("seed"), content.get("calibration")


def without_seed(run: RunFolder) -> dict[str, Any]:
    """Return the settings that a run shares with its other seeds, which have their own starts."""
    settings = _without_draws(run)
    if experiment := run.record.get("start_experiment"):
        settings |= dict.fromkeys(settings.keys() & _STARTS, experiment)
    if files := run.record.get("calibration_files"):  # each job may have its own copy of them
        del settings[_ROOT]
        settings[_FILES] = files
    return settings


def _without_draws(run: RunFolder) -> dict[str, Any]:
    settings = flat_settings(run.effective_settings)
    ignored = (_SEED, _DRAWN, FIT_TITLE)
    return {key: value for key, value in settings.items() if not key.startswith(ignored)}


def is_same_experiment(run: RunFolder, other: RunFolder) -> bool:
    """Return whether two runs differ at most in their seeds."""
    first, second = without_seed(run), without_seed(other)
    if (_FILES in first) != (_FILES in second):  # one of them records only the folder
        for settings, each in ((first, run), (second, other)):
            settings |= {_FILES: None, _ROOT: each.settings["data"]["root"]}
    is_same_start = _start_of(run) == _start_of(other)
    start, other_start = (_start_settings(each.record.get("start")) for each in (run, other))
    if start and other_start and _are_same(start, other_start):  # their hashes cover variables too
        is_same_start = True
    if is_same_start:
        second |= {key: first[key] for key in first.keys() & _STARTS}
    if not _are_same(first, second):
        return False
    return have_same_scoring(run, other)


def have_same_scoring(run: RunFolder, other: RunFolder) -> bool:
    """Return whether two runs were scored on the same clips, at the same downsample ratios."""
    return have_same_clips(run, other) and _ratios(run) == _ratios(other)


def is_start_of(start: RunFolder, run: RunFolder) -> bool:
    """Return whether a fit began with the model of another. Both may have been moved since."""
    recorded = run.record.get("start") or {}
    if not start.is_fit or recorded.get("seed") != start.record.get("seed"):
        return False
    file = Path(start.record.get("model", "")).name
    return bool(recorded.get("settings") == {"file": file, **without_seed(start)})


def _ratios(run: RunFolder) -> tuple[float, ...]:
    """Return the downsample ratios of a run's scores; by default that of its network."""
    scored = run.coverage.get(SCORED)
    return (run.settings.get("downsample_ratio", 1.0),) if scored is None else scored.ratios


def _start_of(run: RunFolder) -> list[object]:
    settings = flat_settings(run.settings)
    return [settings[key] for key in sorted(settings.keys() & _STARTS)]


def have_same_clips(run: RunFolder, other: RunFolder) -> bool:
    """Return False if two runs are known to be scored on different clips."""
    first, second = run.record, other.record
    if "scored_clips" in first and "scored_clips" in second:
        shared = first.keys() & second.keys() & {"scored_clips", "held_out_clips"}
        return all(first[name] == second[name] for name in shared)
    # Without a fingerprint: one float model reacts alike to noise on equal clips.
    noises = [each.noise.fidelity for each in (run, other) if each.noise and each.noise.fidelity]
    if len(noises) < 2 or _float_model(run) != _float_model(other):
        return True
    return math.isclose(noises[0].mad or 0.0, noises[1].mad or 0.0, rel_tol=0.01)


def _float_model(run: RunFolder) -> tuple[object, ...]:
    return tuple(run.settings.get(name) for name in ("network", "downsample_ratio"))


def label_clips(groups: Sequence[Group]) -> list[str]:
    """Return a number for each group, equal for equal scored clips; empty texts if all are."""
    examples: list[RunFolder] = []
    labels = []
    for first, *_ in groups:
        matches = [have_same_clips(first, example) for example in examples]
        if not any(matches):
            examples.append(first)
        labels.append(f"set {[*matches, True].index(True) + 1}")
    return labels if len(examples) > 1 else [""] * len(groups)


def differing_settings(groups: Sequence[Group]) -> list[dict[str, Any]]:
    """Return the settings of each group that tell it from others of its phase, by option name.

    Fits of different classes also get the setting ``class``.
    """
    runs = [group[0] for group in groups]
    settings = [_shown(values) for values in join_mappings([*map(_with_start, runs)])]
    classes = {run.phase for run in runs if not run.is_evaluation} - {None}
    telling = []
    for run, values in zip(runs, settings, strict=True):
        places = [n for n, other in enumerate(runs) if is_same_phase(run, other)]
        peers = [settings[n] for n in places]
        keys = sorted({key for other in peers for key in other if _differs(key, peers)})
        chosen = set.intersection(*(chosen_names(runs[n].record) for n in places))
        bits = [runs[n].bits for n in places]
        keys = without_chosen(_without_redundant(keys), peers, chosen, bits)
        named = {"class": run.phase} if len(classes) > 1 and run.phase in classes else {}
        telling.append(named | {key: values.get(key) for key in keys if key != "phase"})
    return telling


def is_same_phase(run: RunFolder, other: RunFolder) -> bool:
    """Return whether two runs have one class, or subclasses of one phase, with its settings."""
    first, second = ((each.record.get("made") or {}).get("phase") for each in (run, other))
    return run.phase == other.phase or (first is not None and first == second)


def _with_start(run: RunFolder) -> dict[str, Any]:
    """Return a run's settings, and those of its start as ``start.NAME``."""
    settings = without_seed(run)
    start = (run.record.get("start") or {}).get("settings") or {}
    settings |= {f"start.{key}": value for key, value in start.items()}
    if _FILES in settings:  # a folder says more than its fingerprint
        settings[_ROOT] = run.settings["data"]["root"]
    return settings


def _shown(settings: Mapping[str, Any]) -> dict[str, Any]:
    shown = {}
    for key, value in settings.items():
        name = key.removeprefix("start.")
        if not any(f"{name}.".startswith(f"{derived}.") for derived in _DERIVED):
            shown[key.removesuffix(name) + name.removeprefix("fit.")] = value
    return shown


def _differs(key: str, peers: Sequence[Mapping[str, Any]]) -> bool:
    if key.startswith("rows."):  # a row that only some runs have is told by its title
        row = ".".join(key.split(".")[:2])
        peers = [values for values in peers if f"{row}.title" in values]
    if key.startswith("start."):  # the settings of a start may be unknown
        peers = [values for values in peers if "start.network" in values]
    if key == _ROOT and all(_FILES in values for values in peers):
        key = _FILES
    return any(values.get(key) != peers[0].get(key) for values in peers)


def _without_redundant(keys: Sequence[str]) -> list[str]:
    """Leave out what other differing settings imply: hashes, and what a start has passed on."""
    implied = {_FILES, f"start.{_FILES}", *(f"start.{key}" for key in keys if "data." in key)}
    implied |= {f"start.{key}" for key in keys if key.startswith("qconfig.")}
    if any(key.startswith("start.") for key in keys):
        implied |= {"start", "slim"}
    if "network" in keys:
        implied |= {"float_network", "start.network", "start.float_network"}
    if "retrain_factor" in keys:
        implied.add("max_epochs")
    if "start.retrain_factor" in keys:
        implied.add("start.max_epochs")
    digests = {key for key in keys if key.removeprefix("start.").startswith("code.")}
    if set(keys) - implied - digests:  # show the code only if nothing else differs
        implied |= digests
    return [key for key in keys if key not in implied]


def list_caveats(groups: Sequence[Group]) -> list[str]:
    """Return a sentence on each reason why a table of these groups may mislead."""
    caveats = []
    if any(label_clips(groups)):
        caveats.append(
            "These scores are of different clips, and only rows of the same set are comparable. "
            "Score the models on the same clips with `ptq4vm evaluate MODEL --data CLIPS --json "
            "NAME.json`, and compare those files."
        )
    for number, group in enumerate(groups):
        caveats += _shared_starts(group)
        if kept := [run.name for run in group if run.record.get("kept_start")]:
            caveats.append(
                f"The tables show the last step of {', '.join(kept)}. The model file holds the "
                "start, which is closer to float."
            )
        for earlier in groups[:number]:
            twins = [run for run in earlier if _seed_key(run) == _seed_key(group[0])]
            if twins and is_same_experiment(group[0], twins[0]):
                caveats.append(
                    f"{group[0].name} has the settings and the seed of {twins[0].name}, so they "
                    "are not averaged."
                )
    return caveats


def _shared_starts(group: Group) -> list[str]:
    by_start = defaultdict(list)
    for run in group:
        taken = [
            row["checkpoint"] for row in run.settings["rows"].values() if row.get("checkpoint")
        ]
        if start := (*_start_of(run), *taken):
            by_start[start].append(run.name)
    return [
        f"The seeds {', '.join(names)} share their start, so the deviation leaves out that of the "
        "start. Run the earlier phase with each seed."
        for names in by_start.values()
        if len(names) > 1
    ]
