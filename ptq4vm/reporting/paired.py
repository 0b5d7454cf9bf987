"""Differences between two methods or two fits, paired by seed, with confidence intervals."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from statistics import mean, stdev
from typing import Any, NamedTuple

from ptq4vm.reporting.averages import describe_groups
from ptq4vm.reporting.repetitions import Group, have_same_scoring, is_start_of
from ptq4vm.reporting.results import ResultRow, scores_of
from ptq4vm.reporting.run_folder import RunFolder
from ptq4vm.reporting.tables import NOTHING, Cells

_COLUMNS = {
    "mad": "MAD",
    "dtssd": "dtSSD",
    "mad_to_float": "MAD to float",
    "dtssd_to_float": "dtSSD to float",
}


class Change(NamedTuple):
    """Relative change of a score, -0.2 for a fifth less, with its 95 % confidence interval."""

    mean: float
    low: float
    high: float

    def __str__(self) -> str:
        center, low, high = (f"{100 * share:+z.0f}" for share in self)
        return f"{center} ({low} to {high})"


def paired_change(scores: Sequence[float], baselines: Sequence[float]) -> Change:
    """Return the change from baselines to scores, which are positive and paired by seed or clip.

    It is Student's interval of the logarithms of their ratios. What both have in common, such as
    easy calibration clips, cancels out. It needs two pairs or more.
    """
    from scipy.stats import t  # takes half a second

    logs = [math.log(score / baseline) for score, baseline in zip(scores, baselines, strict=True)]
    margin = t.ppf(0.975, len(logs) - 1) * stdev(logs) / math.sqrt(len(logs))
    center = mean(logs)
    return Change(math.expm1(center), math.expm1(center - margin), math.expm1(center + margin))


def paired_cells(group: Sequence[RunFolder]) -> Cells | None:
    """Return a table of each method against its baselines; None if there is nothing to pair.

    Args:
        group: runs that differ only in their seed.
    """
    rows = group[0].rows
    body = []
    for index, row in enumerate(rows if len(group) > 1 else ()):
        for other in _baselines(rows, index, group[0].settings["rows"]):
            pairs = [(run.rows[index], run.rows[other]) for run in group]
            changes = [_format(pairs, key) for key in _COLUMNS]
            body.append([row.name, rows[other].name, row.plan, *changes])
    return (["method", "against", "bits", *_COLUMNS.values()], body) if body else None


def _baselines(
    rows: Sequence[ResultRow], index: int, methods: Mapping[str, Mapping[str, Any]]
) -> list[int]:
    """Return the places of the row that a row starts from, and of the last with the same start."""
    row = rows[index]
    if not row.plan:  # the float model
        return []
    start = methods[row.method].get("start")
    earlier = {other.method: n for n, other in enumerate(rows[:index]) if other.plan == row.plan}
    siblings = [n for name, n in earlier.items() if methods[name].get("start") == start]
    return ([earlier[start]] if start in earlier else []) + siblings[-1:]


def paired_fits(groups: Sequence[Group]) -> Cells | None:
    """Return a table of each fit against its start and the first fit; None without such pairs.

    Args:
        groups: rows of the comparison, each with runs that differ only in their seed.
    """
    names = describe_groups(groups)
    fits = [(name, group) for name, group in zip(names, groups, strict=True) if group[0].is_fit]
    body = []
    for name, group in fits:
        for other_name, other in fits:
            if other is group or not have_same_scoring(group[0], other[0]):
                continue
            pairs = _pair(group, other, lambda run, start: is_start_of(start, run))
            if not pairs and other is fits[0][1]:
                pairs = _pair(group, other, _have_same_seed)
            if len(pairs) > 1:
                changes = [_format(pairs, key) for key in _COLUMNS]
                bits = _with_bits(group[0].bits[0], other[0].bits[0])
                body.append([name, other_name, bits, str(len(pairs)), *changes])
    return (["fit", "against", "bits", "seeds", *_COLUMNS.values()], body) if body else None


def _with_bits(bits: str, baseline: str) -> str:
    return bits if bits == baseline else f"{bits} against {baseline}"


def _have_same_seed(run: RunFolder, other: RunFolder) -> bool:
    seed = run.settings["data"].get("seed")
    return seed is not None and seed == other.settings["data"].get("seed")


def _pair(
    fits: Group, baselines: Group, belong: Callable[[RunFolder, RunFolder], bool]
) -> list[tuple[ResultRow, ResultRow]]:
    """Return the result of each fit that has a baseline, with the result of that baseline."""
    pairs = []
    for fit in fits:
        if baseline := next((other for other in baselines if belong(fit, other)), None):
            pairs.append((fit.rows[-1], baseline.rows[-1]))
    return pairs


def _format(pairs: Sequence[tuple[ResultRow, ResultRow]], key: str) -> str:
    scores = [dict(scores_of(row).logged()).get(key, 0.0) for row, _ in pairs]
    baselines = [dict(scores_of(row).logged()).get(key, 0.0) for _, row in pairs]
    if min(*scores, *baselines) <= 0:  # not measured
        return NOTHING
    return str(paired_change(scores, baselines))
