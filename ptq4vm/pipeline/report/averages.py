"""Means and deviations over seeds, as a table for the terminal, CSV or LaTeX."""

import csv
import io
import json
import math
import os
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import compress
from statistics import mean, stdev
from typing import NamedTuple

from ptq4vm.pipeline.report.private_paths import PathShortener
from ptq4vm.pipeline.report.tables import HEADINGS
from ptq4vm.results.cells import escape_csv, escape_latex, one_line
from ptq4vm.results.repetitions import Group, differing_settings, label_clips
from ptq4vm.results.rows import FLOAT, ResultRow
from ptq4vm.utils.terminal import NOTHING, Cells

COLUMN_HEADINGS = {
    **HEADINGS,
    "mad_to_float": "MAD to float ×10³",
    "dtssd_to_float": "dtSSD to float ×10²",
    "held_out_mad": "held-out MAD to float ×10³",
    "held_out_dtssd": "held-out dtSSD to float ×10²",
    "noise_ratio": "×noise",
    "held_out_noise_ratio": "held-out ×noise",
    "worst_clip": "worst clip ×noise",
    "size_mb": "MB",
}
"""Headings by the key of a mean."""
_TIMES_NOISE = ("held_out_noise_ratio", "noise_ratio")
_MAIN_COLUMNS = (
    (*_TIMES_NOISE, "mad_to_float"),
    ("worst_clip",),
    ("mad", "mad_to_float"),
    ("dtssd", "dtssd_to_float"),
    ("size_mb",),
)
"""Columns that fit into a terminal. Of alternatives, it shows the first that is known."""
_SHRINK = (
    r"{\providecommand{\resizebox}[3]{#3}%",
    r"\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}{%",
)
"""Opens two groups around a LaTeX table."""
_CAPITALIZED = ("runs", "method", "against", "clips", "bits")
_WIDEST_SETTING = 16
"""Characters that those columns leave for a setting."""


class AverageRow(NamedTuple):
    """Results of one method and number of bits, over runs that differ only in their seed."""

    runs: str
    """Common name of the runs."""
    name: str
    bits: str
    seeds: int
    means: Mapping[str, float]
    """Mean of each number of :meth:`~ptq4vm.results.rows.ResultRow.numbers`."""
    deviations: Mapping[str, float]
    """Standard deviation of each, with n - 1 in the denominator; empty for one seed."""
    settings: Mapping[str, object] = {}
    """The settings that tell these runs from the others in the table."""
    clips: str = ""
    """Name of the set of scored clips; empty if the whole table has one set."""
    coverage: tuple[str, ...] = ()
    """What the scores cover: a line for each set of clips; empty if unknown."""
    results: tuple[ResultRow, ...] = ()
    """The row of each seed."""
    changes: Mapping[str, float] = {}
    """Paired changes in %, by the names of their columns in a CSV file."""


def average_runs(groups: Sequence[Group]) -> list[AverageRow]:
    """Return the rows of each group of runs. Identical float model rows are merged."""
    rows = []
    float_means = []
    settings, clips = differing_settings(groups), label_clips(groups)
    names = _name_groups(groups)
    for group, name, telling, label in zip(groups, names, settings, clips, strict=True):
        coverage = tuple(map(str, group[0].coverage.values()))
        # Tables compare methods, so a fit shows its last step, even if it has kept its start.
        tables = [[row for row in run.rows if row is not run.start] for run in group]
        for seeds in zip(*tables, strict=True):
            row = seeds[0]
            by_seed = [compared_numbers(each) for each in seeds]
            shared = [key for key in by_seed[0] if all(key in values for values in by_seed)]
            numbers = {key: [float(values[key]) for values in by_seed] for key in shared}
            means = {key: mean(values) for key, values in numbers.items()}
            if row.method == FLOAT:
                if (label, means) in float_means:
                    continue
                float_means.append((label, means))
            several = {key: values for key, values in numbers.items() if len(values) > 1}
            deviations = {key: stdev(values) for key, values in several.items()}
            # With `auto`, each seed has its own mixture of bits.
            is_same = all(each.bits == row.bits for each in seeds)
            bits = row.bits if is_same else row.bits.partition(" (")[0]
            title = name if group[0].is_fit and row.method != FLOAT else row.name
            own = {} if row.method == FLOAT else telling
            average = AverageRow(name, title, bits, len(group), means, deviations, own, label)
            rows.append(average._replace(coverage=coverage, results=seeds))
    return rows


def compared_numbers(row: ResultRow) -> dict[str, float]:
    """Return a row's numbers, with one worst clip: a held-out one, if there are any."""
    numbers = row.numbers()
    scored = numbers.pop("worst_noise_ratio", None)
    if worst := numbers.pop("held_out_worst_noise_ratio", scored):
        numbers["worst_clip"] = worst
    return numbers


def _name_groups(groups: Sequence[Group]) -> list[str]:
    """Name each group by the common part of its run names, or else by its first folder."""
    names = []
    for group in groups:
        common = os.path.commonprefix([run.name for run in group])  # noqa: RUF071
        if len(group) > 1:
            common = re.sub(r"[\W_]*((seed|version)[\W_\d]*)?$", "", common)
        names.append(common or group[0].folder.resolve().parent.name)
    bits = [group[0].bits for group in groups]
    described = list(zip(names, bits, differing_settings(groups), label_clips(groups), strict=True))
    return [
        name if described.count(description) == 1 else str(group[0].folder)
        for name, description, group in zip(names, described, groups, strict=True)
    ]


def describe_groups(groups: Sequence[Group]) -> list[str]:
    """Return the name of each group, with its settings if another group has that name too."""
    names = _name_groups(groups)
    cells, _ = settings_cells(differing_settings(groups))
    return [
        name if names.count(name) == 1 else f"{name} {cell}"
        for name, cell in zip(names, cells, strict=True)
    ]


# ---- tables --------------------------------------------------------------------------------------


def main_columns(rows: Sequence[AverageRow]) -> list[str]:
    """Return the keys of the means that a terminal shows."""
    return [*dict.fromkeys(key for keys in _MAIN_COLUMNS if (key := _first_known(keys, rows)))]


def _first_known(keys: Sequence[str], rows: Sequence[AverageRow]) -> str:
    return next((key for key in keys if any(key in row.means for row in rows)), "")


def best_rows(rows: Sequence[AverageRow]) -> list[AverageRow]:
    """Return the row that is closest to float, among each set of rows with equal bits and clips."""
    key = _first_known(_TIMES_NOISE, rows)
    rivals = defaultdict(list)
    for row in rows:
        if key in row.means:
            rivals[row.bits.partition(" ")[0], row.clips].append(row)
    return [min(each, key=lambda row: row.means[key]) for each in rivals.values() if len(each) > 1]


def average_cells(
    rows: Sequence[AverageRow],
    columns_shown: Iterable[str] = tuple(COLUMN_HEADINGS),
    sign: str = "±",
    joins_settings: bool = False,
) -> Cells:
    """Return headings and cells: names up to ``bits``, then means with their deviations.

    Args:
        rows: at least one row.
        columns_shown: keys of the means; those that no row has are left out.
        sign: sign before the deviation.
        joins_settings: all settings share a column, which wraps in a terminal.
    """
    columns: dict[str, list[str]] = {}
    if len({(row.name, row.bits, str(row.settings), row.clips) for row in rows}) < len(rows):
        columns["runs"] = [row.runs for row in rows]
    columns["method"] = [row.name for row in rows]
    keys = _setting_names(rows)
    if keys and joins_settings:
        columns["settings"], _ = settings_cells([row.settings for row in rows])
    for key in () if joins_settings else keys:
        columns[key] = [_setting(row, key) or NOTHING for row in rows]
    if any(row.clips for row in rows):
        columns["clips"] = [row.clips for row in rows]
    columns["bits"] = [row.bits for row in rows]
    if len({row.seeds for row in rows}) > 1:
        columns["seeds"] = [str(row.seeds) for row in rows]
    for key in columns_shown:
        means = [row.means[key] for row in rows if key in row.means]
        if not means:
            continue
        decimals = _choose_decimals(means)
        columns[COLUMN_HEADINGS[key]] = [_format(row, key, decimals, sign) for row in rows]
    return list(columns), [list(cells) for cells in zip(*columns.values(), strict=True)]


def settings_cells(rows: Sequence[Mapping[str, object]]) -> tuple[list[str], list[str]]:
    """Return a cell with the settings of each row, and the notes to print below the table.

    If a setting is too wide for a terminal's column, the cells are numbers of notes.
    """
    texts = [_join_settings(settings) for settings in rows]
    if all(len(word) <= _WIDEST_SETTING for text in texts for word in text.split()):
        return texts, []
    distinct = dict.fromkeys(filter(None, texts))
    labels = {text: f"({number})" for number, text in enumerate(distinct, 1)}
    notes = [f"{label} {text}" for text, label in labels.items()]
    return [labels.get(text, "") for text in texts], notes


def captions(rows: Sequence[AverageRow]) -> list[str]:
    """Return a sentence for each set of scored clips. Rows that differ from most are named."""
    if not any(row.coverage for row in rows):  # runs of early versions
        return []
    groups = defaultdict(list)
    for row in rows:
        groups[row.coverage, row.clips].append(row)
    by_size = sorted(groups.values(), key=len)
    sentences = []
    for own in by_size:
        names = ", ".join(dict.fromkeys(row.runs for row in own))
        if own is by_size[-1] and len(own) > 2:
            names = "Other rows"
        if own[0].clips:
            names += f" ({own[0].clips})"
        start = "Scored" if len(groups) == 1 else f"{names}: scored"
        sentences += [f"{start} on {line}." for line in own[0].coverage or ["unrecorded clips"]]
    return sentences


def _setting_names(rows: Sequence[AverageRow]) -> list[str]:
    return list(dict.fromkeys(key for row in rows for key in row.settings))


def _setting(row: AverageRow, key: str) -> str:
    """Format a setting as YAML; return an empty string if it doesn't apply to the row."""
    return _as_text(row.settings.get(key, ""))


def _as_text(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value)


def _join_settings(settings: Mapping[str, object]) -> str:
    return ", ".join(f"{key}={_as_text(value)}" for key, value in settings.items())


def _choose_decimals(means: Sequence[float]) -> int:
    """Choose 2 to 5 decimals, to show at least two digits of the smallest number."""
    sizes = [abs(value) for value in means if value and math.isfinite(value)]
    smallest = min(sizes, default=1.0)
    return min(max(2, 1 - math.floor(math.log10(smallest))), 5)


def _format(row: AverageRow, key: str, decimals: int, sign: str) -> str:
    if key not in row.means:
        return NOTHING
    text = f"{row.means[key]:.{decimals}f}"
    deviation = None if key == "size_mb" else row.deviations.get(key)  # a few bytes of the header
    return f"{text} {sign}{deviation:.{decimals}f}" if deviation else text


def table_values(rows: Sequence[AverageRow]) -> list[dict[str, object]]:
    """Return all numbers without rounding, each with a column ``NAME_std`` if there are seeds."""
    rows = _without_paths(rows)
    lines = []
    for row in rows:
        line: dict[str, object] = {"runs": row.runs, "method": row.name, "bits": row.bits}
        for key in _setting_names(rows):
            setting = row.settings.get(key)
            line[key] = setting if type(setting) in (int, float) else _setting(row, key)
        if row.clips:
            line["clips"] = row.clips
        line["seeds"] = row.seeds
        for key, value in row.means.items():
            line[key] = value
            if key in row.deviations:
                line[f"{key}_std"] = row.deviations[key]
        lines.append(line | dict(row.changes) | {"scored": "; ".join(row.coverage)})
    return lines


def csv_table(rows: Sequence[AverageRow]) -> str:
    """Return :func:`table_values` as text. The means come first, and the paired changes last."""
    lines = table_values(rows)
    headings = dict.fromkeys(name for line in lines for name in line)  # each once, in order
    names = sorted(headings, key=lambda name: ("_vs_" in name, name == "scored"))
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(map(_csv_cell, names))
    for line in lines:
        writer.writerow(_csv_cell(line.get(name)) for name in names)
    return text.getvalue()


def latex_table(rows: Sequence[AverageRow], changes: Mapping[str, Cells] = {}) -> str:
    """Return ``tabular``s for the package booktabs. With graphicx, they shrink to fit the line.

    Their notes replace a caption, since the user's ``table`` environment has the ``\\caption``.

    Args:
        rows: the means, for the first table.
        changes: a further table of paired changes for each set of clips.
    """
    rows = _without_paths(rows)
    winners = best_rows(rows)
    best = [row in winners for row in rows]
    if len({(row.name, row.bits) for row in rows}) == len(rows):  # the names tell the rows apart
        rows = [row._replace(settings={}) for row in rows]
    to_truth = [key for key in HEADINGS if _first_known([key], rows)]
    to_float = ["mad_to_float", _first_known(_TIMES_NOISE, rows)]
    if not to_truth:  # the float model would have only zeros
        to_float += ["worst_clip", "dtssd_to_float"]
        if len(rows) > 1 and rows[0].means.get("mad_to_float") == 0:
            rows, best = rows[1:], best[1:]
    cells = average_cells(rows, filter(None, [*to_truth, *to_float, "size_mb"]), r"\pm ")
    names = cells[0][: cells[0].index("bits") + 1]
    quantized = [row.means.get("mad_to_float") != 0 for row in rows]
    cells, constant = _without_constant(cells, ("bits", "MB"), quantized)

    seeds = " or ".join(map(str, sorted({row.seeds for row in rows})))
    notes = ["One seed." if seeds == "1" else f"Mean ± standard deviation over {seeds} seeds."]
    notes[0] += " Lower is better."
    if "bits" in constant:
        notes[0] += f" All methods are {constant['bits']}."
    if "MB" in constant:
        notes[0] += f" Each model has {constant['MB']} MB."
    if any("×noise" in heading for heading in cells[0]):
        notes.append(
            "×noise: difference to the float model, where 1 is the effect of camera noise."
        )
        notes[-1] += " Bold: the lowest of its bits." if winners else ""
    breaks = [n for n, row in enumerate(rows) if n == 0 or row.bits != rows[n - 1].bits]
    tables = [_tabular(cells, names, [*notes, *captions(rows)], breaks, best)]
    for clips, paired in PathShortener(changes)(changes).items():
        paired, constant = without_shared_columns(paired)
        seeds = constant.get("seeds", "the same")
        pairs = "one seed" if seeds == "1" else f"{seeds} seeds"
        notes = [f"Change in % on {clips}, paired over {pairs}. Negative is better."]
        if seeds != "1":
            notes.append(
                "In parentheses: the 95 % confidence interval (Student's t of log ratios)."
            )
        tables.append(_tabular(paired, ["method", "against", "bits"], notes, [0], []))
    return "\\par\\medskip\n".join(tables)


def without_shared_columns(changes: Cells) -> tuple[Cells, dict[str, str]]:
    """Remove the bits and seeds from a table of changes if all rows share them; return them too."""
    return _without_constant(changes, ("bits", "seeds"), [True] * len(changes[1]))


def _without_constant(
    cells: Cells, candidates: Sequence[str], counts: Sequence[bool]
) -> tuple[Cells, dict[str, str]]:
    """Remove the candidate columns that have one value in all rows that count; return those too."""
    headings, body = cells
    constant = {}
    for place, heading in enumerate(headings):
        values = [row[place] for row in compress(body, counts)]
        if heading in candidates and len(set(values)) == 1:
            constant[heading] = values[0]
    kept = [heading not in constant for heading in headings]
    return (list(compress(headings, kept)), [list(compress(row, kept)) for row in body]), constant


def _tabular(
    cells: Cells,
    names: Sequence[str],
    notes: Sequence[str],
    breaks: Sequence[int],
    bold: Sequence[bool],
) -> str:
    """Return one table. ``names`` are the headings of texts, and ``breaks`` rows below a rule."""
    headings, body = cells
    alignment = "".join("l" if heading in names else "r" for heading in headings)
    titles = [x.capitalize() if x in _CAPITALIZED else escape_latex(x) for x in headings]
    lines = [*_SHRINK, rf"\begin{{tabular}}{{{alignment}}}", r"\toprule"]
    lines.append(" & ".join(titles) + r" \\")
    for number, row in enumerate(body):
        if number in breaks:
            lines.append(r"\midrule")
        texts = []
        for heading, cell in zip(headings, row, strict=True):
            text = escape_latex(cell) if heading in names else _latex_number(cell)
            is_bold = heading == "method" and bold and bold[number]
            texts.append(rf"\textbf{{{text}}}" if is_bold else text)
        lines.append(" & ".join(texts) + r" \\")
    lines.append(r"\bottomrule")
    for note in notes:
        text = rf"\footnotesize {escape_latex(note)}"
        lines.append(rf"\multicolumn{{{len(headings)}}}{{l}}{{{text}}} \\")
    return "\n".join([*lines, r"\end{tabular}}}", ""])


def _latex_number(cell: str) -> str:
    """Set deviations and signed numbers in math mode, which has a real minus."""
    if r" \pm " in cell:
        return f"${cell}$"
    return re.sub(r"[-+][\d.]+", r"$\g<0>$", escape_latex(cell))


def _csv_cell(value: object) -> object:
    return escape_csv(one_line(value)) if isinstance(value, str) else value


def _without_paths(rows: Sequence[AverageRow]) -> list[AverageRow]:
    shorten = PathShortener(rows)
    return [AverageRow(*map(shorten, row)) for row in rows]
