"""The tables of a study: means over seeds, and paired changes. For `compare` and for a run."""

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from rich.console import Console

from ptq4vm.data.privacy import shareable
from ptq4vm.pipeline.report.averages import (
    AverageRow,
    average_cells,
    average_runs,
    best_rows,
    describe_groups,
    main_columns,
    settings_cells,
    table_values,
    without_shared_columns,
)
from ptq4vm.pipeline.report.paired import (
    Pairing,
    pair_fits,
    pair_rows,
    paired_tables,
    paired_values,
)
from ptq4vm.pipeline.report.tables import render_cells
from ptq4vm.results.repetitions import Group, group_by_settings, list_caveats
from ptq4vm.results.rows import ResultRow
from ptq4vm.results.run_folder import RunFolder
from ptq4vm.utils.terminal import Cells


class StudyTable(NamedTuple):
    """A table with its texts."""

    title: str
    cells: Cells
    names: int
    """Number of leading columns that hold names."""
    notes: Sequence[str] = ()


def means_table(groups: Sequence[Group], averages: Sequence[AverageRow]) -> StudyTable:
    """Return the mean and the deviation of each row, with a star at the best."""
    seeds = sorted({len(group) for group in groups})
    title = f"Mean ± standard deviation over {' or '.join(map(str, seeds))} seeds"
    best = best_rows(averages)
    marked = [row._replace(name=f"{row.name} *") if row in best else row for row in averages]
    cells = average_cells(marked, main_columns(averages), joins_settings=True)
    _, notes = settings_cells([row.settings for row in averages])
    if best:
        notes.append("* has the lowest mean ×noise of its bits.")
    return StudyTable("" if seeds == [1] else title, cells, cells[0].index("bits") + 1, notes)


def pair_groups(groups: Sequence[Group]) -> tuple[list[Pairing], list[str]]:
    """Return each method with its baselines, and a sentence on each fit that has no partner."""
    pairings, unpaired = pair_fits(groups)
    for name, group in zip(describe_groups(groups), groups, strict=True):
        pairings += pair_rows(group, prefix=f"{name}: " if len(groups) > 1 else "")
    return pairings, unpaired


def change_tables(pairings: Sequence[Pairing]) -> list[StudyTable]:
    """Return how each method changes the scores of its baselines."""
    tables = []
    for clips, cells in paired_tables(pairings).items():
        # With these two columns, a terminal of 80 characters breaks the names.
        cells, constant = without_shared_columns(cells)
        title = f"Change in % on {clips}, paired by seed (with 95 % interval)"
        notes = [f"In all rows, {', '.join(map(': '.join, constant.items()))}."] if constant else []
        tables.append(StudyTable(title, cells, 2 if "bits" in constant else 3, notes))
    return tables


def with_changes(averages: Sequence[AverageRow], pairings: Sequence[Pairing]) -> list[AverageRow]:
    """Return the rows with their paired changes."""
    return [row._replace(changes=paired_values(row, pairings)) for row in averages]


def _study_groups(run: RunFolder) -> list[list[RunFolder]]:
    """Return the seeds of each row of a run; nothing if no row has several."""
    fits = {fit.folder: fit for fit in run.fits.values()}  # all bits share a slim model
    groups = group_by_settings(fits.values())
    return groups if len(groups) < len(fits) else []


def study_tables(run: RunFolder) -> list[StudyTable]:
    """Return the tables of a run whose rows have several seeds; none for any other run."""
    if not (groups := _study_groups(run)):
        return []
    means = means_table(groups, average_runs(groups))
    means = means._replace(notes=[*means.notes, *list_caveats(groups)])
    return [means, *change_tables(pair_groups(groups)[0])]


def study_values(run: RunFolder) -> list[dict[str, Any]]:
    """Return the rows of a study's CSV file, for a tracker; none for any other run."""
    if not (groups := _study_groups(run)):
        return []
    averages = with_changes(average_runs(groups), pair_groups(groups)[0])
    # A column of W&B has one type, and a setting may be a number or a text.
    rows = [row._replace(settings=_as_texts(shareable(row.settings))) for row in averages]
    return table_values(rows)


def _as_texts(settings: Mapping[str, object]) -> dict[str, str]:
    return {key: x if isinstance(x, str) else json.dumps(x) for key, x in settings.items()}


def seeds_of(run: RunFolder, row: ResultRow) -> Group:
    """Return the fits of all seeds of a study's row; nothing for any other run."""
    fit = run.fit_of(row)
    return next((group for group in _study_groups(run) if any(x is fit for x in group)), [])


def print_tables(tables: Sequence[StudyTable], console: Console) -> None:
    """Print tables with their texts."""
    for table in tables:
        if table.title:
            console.print(table.title, highlight=False, soft_wrap=True)
        render_cells(table.cells, console, names=table.names)
        for note in table.notes:
            console.print(note, highlight=False, markup=False, soft_wrap=True)
