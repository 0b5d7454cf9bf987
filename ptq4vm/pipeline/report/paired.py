"""Differences between two methods or two fits, paired by seed, with confidence intervals."""

from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple

from ptq4vm.pipeline.report.averages import AverageRow, describe_groups
from ptq4vm.results.clip_change import Change, format_percent, paired_change
from ptq4vm.results.repetitions import Group, have_same_scoring, is_start_of
from ptq4vm.results.rows import ResultRow
from ptq4vm.results.run_folder import RunFolder
from ptq4vm.utils.terminal import NOTHING, Cells

_COLUMNS = {
    "held-out people": {
        "held_out_noise_ratio": "×noise",
        "held_out_worst_noise_ratio": "worst clip",
        "held_out_mad": "MAD to float",
        "held_out_dtssd": "dtSSD to float",
    },
    "evaluation clips": {
        "noise_ratio": "×noise",
        "worst_noise_ratio": "worst clip",
        "mad_to_float": "MAD to float",
        "dtssd_to_float": "dtSSD to float",
        "mad": "MAD",
        "dtssd": "dtSSD",
    },
}
"""Headings by score, for each set of clips. Evaluation clips may show calibration's people."""


class Pairing(NamedTuple):
    """A method and its baseline, with a pair of results for each seed that both have."""

    name: str
    baseline: str
    pairs: list[tuple[ResultRow, ResultRow]]

    def change(self, key: str) -> Change | float | None:
        """Return the change of a score, with an interval from two seeds on; None if unmeasured."""
        scores = [row.numbers().get(key, 0.0) for row, _ in self.pairs]
        baselines = [row.numbers().get(key, 0.0) for _, row in self.pairs]
        if min(*scores, *baselines) <= 0:
            return None
        if len(self.pairs) == 1:
            return scores[0] / baselines[0] - 1
        return paired_change(scores, baselines)


def pair_rows(group: Group, prefix: str = "") -> list[Pairing]:
    """Pair each row with its baselines, in the seeds of a run of `quantize` up to 0.10."""
    if group[0].is_fit:
        return []
    rows = group[0].rows
    pairings = []
    for index, row in enumerate(rows):
        for other in _baselines(rows, index, group[0].settings["rows"]):
            pairs = [(run.rows[index], run.rows[other]) for run in group]
            pairings.append(Pairing(prefix + row.name, rows[other].name, pairs))
    return pairings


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


def pair_fits(groups: Sequence[Group]) -> tuple[list[Pairing], list[str]]:
    """Pair each fit with its start, and with the first fit: of all, of its bits, of that start.

    Args:
        groups: rows of the comparison, each with runs that differ only in their seed.

    Returns:
        The pairings, and a sentence on each fit that lacks a partner.
    """
    names = describe_groups(groups)
    fits = [(name, group) for name, group in zip(names, groups, strict=True) if group[0].is_fit]
    pairings, unpaired = [], []
    for name, group in fits:
        start_name, start_group = _find_start(group, fits)
        siblings = [x for x in fits if start_group and _find_start(x[1], fits)[1] is start_group]
        baselines = []
        same_bits = next(x for x in fits if x[1][0].bits == group[0].bits)
        # A study's rows have the same names for all bits, so the groups tell them apart.
        firsts = {id(x[1]): x for x in (fits[0], same_bits, *siblings[:1])}
        for other_name, others in firsts.values():
            if others is not group and others is not start_group:
                baselines.append((other_name, [_same_seed(fit, others) for fit in group]))
        if start_group or group[0].start:
            partners = [fit.start or _start_among(fit, start_group) for fit in group]
            baselines.append((start_name, partners))

        for baseline, partners in baselines:
            pairs = []
            for fit, partner in zip(group, partners, strict=True):
                if partner is None:
                    reason = "which has no fit of that seed scored on the same clips"
                    unpaired.append(f"Not paired: {fit.name} against {baseline}, {reason}.")
                else:
                    pairs.append((fit.rows[-1], partner))
            if pairs:
                pairings.append(Pairing(name, baseline, pairs))
    return pairings, unpaired


def _find_start(group: Group, fits: Sequence[tuple[str, Group]]) -> tuple[str, Group]:
    """Return the name and the fits of a group's start; no fits if they aren't compared."""
    for name, others in fits:
        if any(is_start_of(other, fit) for other in others for fit in group):
            return name, others
    return "its start", []


def _start_among(fit: RunFolder, others: Group) -> ResultRow | None:
    """Return the result of a fit's start, for a fit that hasn't stored it."""
    for other in others:
        if is_start_of(other, fit) and have_same_scoring(fit, other):
            return other.rows[-1]
    return None


def _same_seed(fit: RunFolder, others: Group) -> ResultRow | None:
    seed = fit.settings["data"].get("seed")
    for other in others:
        if seed == other.settings["data"].get("seed") and have_same_scoring(fit, other):
            return other.rows[-1]
    return None


def paired_tables(pairings: Sequence[Pairing]) -> dict[str, Cells]:
    """Return a table of the changes in % for each scored set of clips, held-out people first."""
    tables = {}
    for clips, scores in _COLUMNS.items():
        columns = {}
        for key, heading in scores.items():
            changes = [_format(pairing.change(key)) for pairing in pairings]
            if any(change != NOTHING for change in changes):
                columns[heading] = changes
        body = []
        for pairing, *changes in zip(pairings, *columns.values(), strict=True):
            row, baseline = pairing.pairs[0]
            bits = " against ".join(dict.fromkeys([row.plan, baseline.plan]))
            body.append([pairing.name, pairing.baseline, bits, str(len(pairing.pairs)), *changes])
        if columns:
            tables[clips] = (["method", "against", "bits", "seeds", *columns], body)
    return tables


def _format(change: Change | float | None) -> str:
    if change is None:
        return NOTHING
    return str(change) if isinstance(change, Change) else format_percent([change])[0]


def paired_values(row: AverageRow, pairings: Sequence[Pairing]) -> dict[str, float]:
    """Return a row's changes in % as ``SCORE_vs_BASELINE``, and their ``_low`` and ``_high``."""
    values: dict[str, float] = {}
    for pairing in pairings:
        own, baseline = pairing.pairs[0]
        if not any(result is own for result in row.results):
            continue
        name = pairing.baseline.strip() + ("" if baseline.plan == own.plan else f" {baseline.plan}")
        values[f"seeds_vs_{name}"] = len(pairing.pairs)
        for key in chain.from_iterable(_COLUMNS.values()):
            change = pairing.change(key)
            if isinstance(change, Change):
                for suffix, share in zip(("", "_low", "_high"), change, strict=True):
                    values[f"{key}_vs_{name}{suffix}"] = 100 * share
            elif change is not None:
                values[f"{key}_vs_{name}"] = 100 * change
    return values
