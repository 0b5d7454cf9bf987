"""Lists and comparisons of run folders, for the terminal."""

import json
from collections.abc import Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table
from rich.text import Text

from ptq4vm.data.privacy import hide_clips
from ptq4vm.errors import PTQ4VMError, flat_settings
from ptq4vm.pipeline.report.averages import (
    COLUMN_HEADINGS,
    average_runs,
    captions,
    compared_numbers,
    csv_table,
    latex_table,
)
from ptq4vm.pipeline.report.paired import paired_tables
from ptq4vm.pipeline.report.private_paths import PathShortener
from ptq4vm.pipeline.report.run_files import run_files
from ptq4vm.pipeline.report.study import (
    change_tables,
    means_table,
    pair_groups,
    print_tables,
    with_changes,
)
from ptq4vm.pipeline.report.tables import LEGEND, STYLE, table_cells
from ptq4vm.results.coverage import coverage_values
from ptq4vm.results.repetitions import group_by_settings, is_same_phase, list_caveats
from ptq4vm.results.rows import ResultRow, row_values
from ptq4vm.results.run_folder import FIT_TITLE, RunFolder, read_run, require_finished
from ptq4vm.results.run_index import find_fits
from ptq4vm.results.short_settings import join_mappings
from ptq4vm.utils.overwrite import check_output, recorded_write, require_not_inputs
from ptq4vm.utils.terminal import NOTHING, format_number, plain_console

_SIDE_BY_SIDE = 3
"""Maximum number of runs shown side by side. More would not fit into a terminal."""


def list_runs(folder: str | Path, console: Console | None = None) -> None:
    """Print a table of all runs and fits below ``folder``, one row per run and bit width.

    Damaged run folders are listed below the table with their error.

    Raises:
        PTQ4VMError: there is no run folder.
    """
    folder = Path(folder)
    folders = find_fits(folder)
    if not folders:
        raise PTQ4VMError(
            f"There are no runs of `ptq4vm quantize` or `fit` in {folder}. Name another folder."
        )
    table = Table(**STYLE)
    for heading in ("run", "network", "bits"):
        table.add_column(heading, overflow="fold")
    for heading in ("MAD\n×10³", "dtSSD\n×10²", "MAD to\nfloat,\n×noise", "MB"):
        table.add_column(heading, justify="right", no_wrap=True)
    for heading in ("when (UTC)", "state"):
        table.add_column(heading, overflow="fold")
    damaged = []
    for path in folders:
        try:
            for cells in _list_run(read_run(path), str(path.relative_to(folder))):
                table.add_row(*map(Text, cells))
        except PTQ4VMError as error:
            damaged.append(f"{path}: {error}")
    console = console or plain_console()
    if table.row_count:
        console.print(table)
    for line in damaged:
        console.print(
            f"damaged  {line}", highlight=False, markup=False, emoji=False, soft_wrap=True
        )


def _list_run(run: RunFolder, name: str) -> list[list[str]]:
    network = str(run.settings["network"])
    if not run.rows:
        bits = " ".join(run.bits)
        no_numbers = [NOTHING] * 4
        return [
            [
                name,
                network,
                bits,
                *no_numbers,
                run.when,
                "no scores" if run.is_fit and run.record.get("finished") else "unfinished",
            ]
        ]
    cells = []
    for row in run.final.values():
        *to_truth, to_float = _listed(row)
        if row.noise_ratio is not None:  # below it, since the names need the terminal's width
            to_float += f"\n×{format_number(row.noise_ratio)}"
        numbers = [*to_truth, to_float, format_number(row.cost.size_mb)]
        cells.append([name, network, row.bits, *numbers, run.when, "finished"])
    return cells


def compare_runs(
    runs: Sequence[RunFolder],
    console: Console | None = None,
    path: str | Path | None = None,
    csv: str | Path | None = None,
    latex: str | Path | None = None,
    overwrite: bool = False,
) -> None:
    """Print the results of runs, and the settings in which they differ.

    Runs that differ only in their seed share a row: the table has the mean and the standard
    deviation of their scores, and the settings that tell its rows apart. Up to three single runs
    stand side by side instead. Sentences below the tables say if scores aren't comparable.

    Args:
        runs: finished runs.
        console: console to print to; None for the standard output.
        path: JSON file with all results, settings and records; None for no file.
        csv: CSV file with all means, deviations and paired changes; None for no file.
        latex: LaTeX file with the tables of the means and of the paired changes; None for no file.
        overwrite: replace these files even if ptq4vm didn't write them.

    Raises:
        PTQ4VMError: a run isn't finished, or a file can't be written.
    """
    sources = [f"{run.folder}.json" if run.is_evaluation else run.folder for run in runs]
    require_not_inputs([path, csv, latex], chain.from_iterable(map(run_files, sources)))
    for output in filter(None, [path, csv, latex]):
        check_output(Path(output), overwrite)
    for run in runs:
        require_finished(run)
    console = console or plain_console()
    groups = group_by_settings(runs)
    averages = average_runs(groups)
    if len(groups) == len(runs) <= _SIDE_BY_SIDE and not any(run.is_evaluation for run in runs):
        _print_side_by_side(runs, console)
    else:
        print_tables([means_table(groups, averages)], console)
    pairings, unpaired = pair_groups(groups)
    print_tables(change_tables(pairings), console)
    for line in unpaired:
        console.print(line, style="yellow", highlight=False, markup=False, soft_wrap=True)
    for line in captions(averages):
        console.print(line, highlight=False, markup=False, soft_wrap=True)
    for caveat in list_caveats(groups):
        console.print(caveat, style="yellow", highlight=False, markup=False, soft_wrap=True)

    if path is not None:
        differing, _ = _compare_settings([group[0] for group in groups])
        content = {"runs": [_run_values(run) for run in runs], "differing": differing}
        _write(path, json.dumps(PathShortener(content)(content), indent=2) + "\n", overwrite)
    if csv is not None:
        _write(csv, csv_table(with_changes(averages, pairings)), overwrite)
    if latex is not None:
        _write(latex, latex_table(averages, paired_tables(pairings)), overwrite)


def _write(path: str | Path, text: str, overwrite: bool) -> None:
    with recorded_write(Path(path), overwrite) as part:
        part.write_text(text, encoding="utf-8", errors="backslashreplace")


def _print_side_by_side(runs: Sequence[RunFolder], console: Console) -> None:
    """Print the resulting rows, the settings that differ, and all rows."""
    names = _run_names(runs)
    final_rows = []
    for name, run in zip(names, runs, strict=True):
        rows = run.rows[-1:] if run.is_fit else run.final.values()
        final_rows += [row._replace(name=f"{name}: {row.name}") for row in rows]
    headings, body = table_cells(final_rows)
    for key in ("worst_clip", "noise_ratio", "held_out_noise_ratio"):
        ratios = [compared_numbers(row).get(key) for row in final_rows]
        if any(ratios):
            headings.insert(3, COLUMN_HEADINGS[key])  # after name, bits and placement
            for line, times in zip(body, ratios, strict=True):
                line.insert(3, format_number(times))
    _print_across("Results", headings, body, console)
    console.print(LEGEND)
    differing, settings = _compare_settings(runs)
    if differing:
        cells = [
            [name, *(_short(values.get(key)) for key in differing)]
            for name, values in zip(names, settings, strict=True)
        ]
        _print_across("Settings that differ", ["", *differing], cells, console)

    # Each once, in order.
    labels = dict.fromkeys(f"{row.name} {row.bits}" for run in runs for row in run.rows)
    cells = []
    for name, run in zip(names, runs, strict=True):
        errors: dict[str, str] = {}
        for row in run.rows:
            errors.setdefault(f"{row.name} {row.bits}", "  ".join(_listed(row)))
        cells.append([name, *(errors.get(label, NOTHING) for label in labels)])
    _print_across("All rows: MAD ×10³, dtSSD ×10², MAD to float", ["", *labels], cells, console)


def _compare_settings(runs: Sequence[RunFolder]) -> tuple[list[str], list[dict[str, Any]]]:
    """Return the keys of the settings in which runs differ, and all settings of each run."""
    # Unless all runs record what the target changed, compare the settings as given.
    is_recorded = all("qconfig" in run.record for run in runs)
    nested = [run.effective_settings if is_recorded else run.settings for run in runs]
    settings = join_mappings([*map(flat_settings, nested)])
    return _differing_keys(runs, settings), settings


def _differing_keys(runs: Sequence[RunFolder], settings: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the keys of settings that differ.

    Only rows that all runs have are compared. Between a fit and a run of `quantize`, only shared
    settings are compared. A setting that another phase lacks is no difference.
    """
    common_rows = set.intersection(*(set(run.methods) for run in runs))
    is_mixed = len({run.is_fit for run in runs}) > 1
    differing = set()
    for run, values in zip(runs, settings, strict=True):
        for key in values:
            peers = [
                others
                for other, others in zip(runs, settings, strict=True)
                if key in others or is_same_phase(run, other)
            ]
            in_all = not key.startswith("rows.") or key.split(".")[1] in common_rows
            if is_mixed:
                in_all = all(key in others for others in settings)
            if in_all and any(others.get(key) != values[key] for others in peers):
                differing.add(key)
    return sorted(differing - {FIT_TITLE})


def _run_values(run: RunFolder) -> dict[str, Any]:
    """Return a run's content for a JSON file."""
    record = hide_clips(run.record)
    for start in record.get("starts", ()):
        start.pop("command", None)  # it may name clips
    return {
        "folder": str(run.folder),
        "settings": hide_clips(run.settings),
        "record": record,
        **coverage_values(run.coverage),
        "final": {bits: row_values(row) for bits, row in run.final.items()},
        "rows": [row_values(row) for row in run.rows],
    }


def _print_across(
    title: str, headings: Sequence[str], rows: Sequence[Sequence[str]], console: Console
) -> None:
    """Print a transposed table, with a column per row."""
    table = Table(title=title, title_justify="left", **STYLE)
    table.add_column("", overflow="fold")
    for row in rows:
        table.add_column(Text(row[0]), overflow="fold")
    for index, heading in enumerate(headings[1:], 1):
        table.add_row(Text(heading), *(Text(row[index]) for row in rows))
    console.print(table)


def _run_names(runs: Sequence[RunFolder]) -> list[str]:
    """Return the name of each run, or its whole path if names repeat."""
    names = [run.name for run in runs]
    return [
        name if names.count(name) == 1 else str(run.folder)
        for name, run in zip(names, runs, strict=True)
    ]


def _short(value: Any) -> str:
    if value is None:
        return NOTHING
    return value if isinstance(value, str) else json.dumps(value)


def _listed(row: ResultRow) -> list[str]:
    """Return MAD, dtSSD and MAD to float."""
    to_float = None if row.fidelity is None else row.fidelity.mad
    figures = [row.metrics.get("mad"), row.metrics.get("dtssd"), to_float]
    return [format_number(figure) for figure in figures]
