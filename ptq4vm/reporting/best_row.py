"""Choose the row whose model is the result of a run: the last one, unless its start is better."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from ptq4vm.reporting.clip_change import compare_clips, is_worse
from ptq4vm.reporting.results import ResultRow
from ptq4vm.reporting.run_folder import FRAMES, HELD_OUT_FRAMES, NOISE, values_by_frame
from ptq4vm.settings.method import Method


def choose_row(folder: Path, rows: Sequence[ResultRow], methods: Mapping[str, Method]) -> ResultRow:
    """Return the last row, or its start if GAC made the model worse.

    The verdict is the same as a fit's. A model that the user has given is also kept if GAC
    didn't lower its error, since `adapt` has only one clip and so no interval.

    Args:
        folder: run folder.
        rows: scored rows; the last one decides the bits.
        methods: the run's methods by key.
    """
    row = rows[-1]
    by_key = {each.method: each for each in rows if each.plan == row.plan}
    while (key := methods[row.method].start) is not None:
        start = by_key[key]
        is_given = methods[key].checkpoint is not None
        if not _got_worse(folder, row, start) and not (is_given and has_no_gain(row, start)):
            break
        row = start
    return row


def has_no_gain(row: ResultRow, start: ResultRow) -> bool:
    """Return whether a row is at least as far from the float model as its start."""
    if start.noise_ratio is not None and row.noise_ratio is not None:
        return start.noise_ratio <= row.noise_ratio
    before, after = (each.fidelity and each.fidelity.mad for each in (start, row))
    return before is not None and after is not None and before <= after


def _got_worse(folder: Path, row: ResultRow, start: ResultRow) -> bool:
    changes = []
    for suffix in (FRAMES, HELD_OUT_FRAMES):
        after = values_by_frame(folder / row.plan.lower() / row.method, suffix)
        before = values_by_frame(folder / row.plan.lower() / start.method, suffix)
        changes.append(compare_clips(after, before, values_by_frame(folder / NOISE, suffix)))
    return is_worse(changes)
