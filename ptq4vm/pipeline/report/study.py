"""The tables of a study: means over seeds, and paired changes. For `compare` and for a run."""

from collections.abc import Sequence
from typing import NamedTuple

from rich.console import Console

from ptq4vm.phases.recording.repetitions import Group, group_by_settings
from ptq4vm.phases.recording.run_folder import RunFolder
from ptq4vm.pipeline.report.averages import (
    AverageRow,
    average_cells,
    average_runs,
    best_rows,
    describe_groups,
    main_columns,
    settings_cells,
)
from ptq4vm.pipeline.report.paired import pair_fits, pair_rows, paired_tables
from ptq4vm.pipeline.report.tables import render_cells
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


def change_tables(groups: Sequence[Group]) -> tuple[list[StudyTable], list[str]]:
    """Return how each method changes the scores of its baselines, and what has no partner."""
    pairings, unpaired = pair_fits(groups)
    for name, group in zip(describe_groups(groups), groups, strict=True):
        pairings += pair_rows(group, prefix=f"{name}: " if len(groups) > 1 else "")
    tables = [
        StudyTable(f"Change in % on {clips}, paired by seed (with 95 % interval)", cells, 3)
        for clips, cells in paired_tables(pairings).items()
    ]
    return tables, unpaired


def study_tables(run: RunFolder) -> list[StudyTable]:
    """Return the tables of a run whose rows have several seeds; none for any other run."""
    fits = {fit.folder: fit for fit in run.fits.values()}  # all bits share a slim model
    groups = group_by_settings(fits.values())
    if len(groups) == len(fits):
        return []
    return [means_table(groups, average_runs(groups)), *change_tables(groups)[0]]


def print_tables(tables: Sequence[StudyTable], console: Console) -> None:
    """Print tables with their texts."""
    for table in tables:
        if table.title:
            console.print(table.title, highlight=False, soft_wrap=True)
        render_cells(table.cells, console, names=table.names)
        for note in table.notes:
            console.print(note, highlight=False, markup=False, soft_wrap=True)
