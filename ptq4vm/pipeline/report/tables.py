"""Tables of results, for the terminal and the report."""

import textwrap
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any

from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from ptq4vm.errors import PTQ4VMError
from ptq4vm.results.rows import FLOAT, ResultRow, Scores
from ptq4vm.utils.terminal import NOTHING, Cells, format_number, plain_console, ratio

if TYPE_CHECKING:  # run folders are listed and compared without torch
    from ptq4vm.types import Speed

HEADINGS = {
    "mad": "MAD ×10³",
    "mse": "MSE ×10³",
    "grad": "Grad",
    "conn": "Conn",
    "dtssd": "dtSSD ×10²",
}
"""Column headings by metric. Other metrics use their name."""
LEGEND = (
    "Placement is where activations are quantized (deploy: at the layers' inputs), or a file's "
    "runtime. Eff. GFLOPs are the operations of a frame, weighted by their bits."
)
_NAMES = 3
"""Number of leading columns that hold names rather than numbers."""
_WITH_RATIO = ("mad", "dtssd")
STYLE: dict[str, Any] = {"box": box.SIMPLE_HEAD, "padding": (0, 1, 0, 0), "pad_edge": False}


def render_table(
    rows: Sequence[ResultRow],
    console: Console | None = None,
    title: str | None = None,
    noise: Scores | None = None,
) -> None:
    """Print the rows in the terminal; MAD and dtSSD also show the ratio to the float row.

    Args:
        rows: at least one row. Columns without any number are left out.
        console: console to print to; None for the standard output.
        title: title above the table.
        noise: the float network's scores on frames with camera noise, with which distances to the
            float network are compared.

    Raises:
        PTQ4VMError: there are no rows, or two of them are of the float network.
    """
    console = console or plain_console()
    headings, body = table_cells(rows, noise)
    # The last columns go to a second table: one table would be wider than a terminal.
    count = sum(not heading.startswith(_FURTHER) for heading in headings)
    first_body = [row[:count] for row in body]
    render_cells((headings[:count], first_body), console, title)
    if count < len(headings):
        # Name and bits again, but not the placement.
        second_headings = headings[:2] + headings[count:]
        second_body = [row[:2] + row[count:] for row in body]
        render_cells((second_headings, second_body), console, names=2)
    console.print(LEGEND, highlight=False, markup=False)
    sentence = beside_noise(rows, noise)
    if sentence:
        console.print(sentence, highlight=False, markup=False)


def render_cells(
    cells: Cells, console: Console, title: str | None = None, names: int = _NAMES
) -> None:
    """Print one table. Names may break anywhere, but numbers wrap only at spaces."""
    headings, body = cells
    table = Table(**STYLE)
    table.title = None if title is None else Text(title)
    for heading in headings[:names]:
        table.add_column(Text(heading), overflow="fold")
    for heading in headings[names:]:
        table.add_column(Text(_narrow(heading)), justify="right", overflow="fold", no_wrap=True)
    for row in body:
        texts = [Text(name) for name in row[:names]]
        texts += [Text(_narrow(number)) for number in row[names:]]
        table.add_row(*texts)
    console.print(table)


def _narrow(text: str) -> str:
    """Break at spaces, so that lines have at most 7 characters where words allow it."""
    return "\n".join(textwrap.wrap(text, 7, break_long_words=False, break_on_hyphens=False))


def beside_noise(rows: Sequence[ResultRow], noise: Scores | None) -> str:
    """Compare the effect of quantization on alpha with that of camera noise.

    Returns:
        A sentence; empty if no distance is known, or noise changes nothing.
    """
    final = {row.plan: row.noise_ratio for row in rows if row.method != FLOAT and noise}
    times = []
    for plan, factor in final.items():
        if factor is not None:
            suffix = f" ({plan})" if len(final) > 1 else ""
            times.append(f"{format_number(factor)} times{suffix}")
    if not times:
        return ""
    return f"Quantization changes alpha {' and '.join(times)} as much as camera noise does."


def table_cells(rows: Sequence[ResultRow], noise: Scores | None = None) -> Cells:
    """Return the headings and the cells of each row; columns without a number are left out.

    With ``noise``, MAD to the float network also shows its ratio to the effect of camera noise.
    """
    float_row = _float_row(rows)
    columns: dict[str, list[str]] = {}

    def add_column(
        heading: str, values: Iterable[float | None], ratios: Iterable[float | None]
    ) -> None:
        """Add a column. Every row except the float network also shows a ratio."""
        cells = [
            _with_ratio(value, None if row is float_row else times)
            for row, value, times in zip(rows, values, ratios, strict=True)
        ]
        if set(cells) != {NOTHING}:
            columns[heading] = cells

    metrics = dict.fromkeys(HEADINGS)  # each once, in order
    for row in rows:
        metrics |= dict.fromkeys(row.metrics)
    for name in metrics:
        base = float_row.metrics.get(name) if float_row and name in _WITH_RATIO else None
        numbers = [row.metrics.get(name) for row in rows]
        add_column(HEADINGS.get(name, name), numbers, [ratio(number, base) for number in numbers])

    to_noise = {
        "MAD to float": [row.noise_ratio for row in rows],
        "held-out MAD to float": [row.held_out_noise_ratio for row in rows],
    }
    for heading, get_number in _NUMBERS:
        numbers = [get_number(row) for row in rows]
        if noise and any(to_noise.get(heading, ())):
            add_column(f"{heading}, ×noise", numbers, to_noise[heading])
        else:
            add_column(heading, numbers, [None] * len(rows))

    body = []
    for index, row in enumerate(rows):
        names = [row.name, row.bits or NOTHING, row.placement or NOTHING]
        body.append([*names, *(cells[index] for cells in columns.values())])
    return ["name", "bits", "placement", *columns], body


def speed_cells(speeds: Sequence[Speed]) -> Cells:
    """Return headings and cells of latency, frames per second and memory."""
    headings = ["name", "bits", "runtime", "MB", "median ms", "p90 ms", "fps"]
    headings += ["fps to the first", "peak MB"]
    first = [speed.fps for speed in speeds if speed.model == speeds[0].model]  # by precision
    body = []
    for speed in speeds:
        runtime = f"{speed.runtime} ({speed.layers})" if speed.layers else speed.runtime
        figures = [
            speed.size_mb,
            speed.median_ms,
            speed.p90_ms,
            speed.fps,
            speed.fps / max(first),
            speed.memory_mb,
        ]
        cells = [speed.model, speed.bits or NOTHING, runtime]
        cells += [format_number(figure) for figure in figures]
        body.append(cells)
    return headings, body


_NUMBERS: tuple[tuple[str, Callable[[ResultRow], float | None]], ...] = (
    ("MB", lambda row: row.cost.size_mb),
    ("eff. GFLOPs", lambda row: row.cost.effective_flops and row.cost.effective_flops / 1e9),
    ("bit ops ×10⁹", lambda row: row.cost.bit_operations and row.cost.bit_operations / 1e9),
    ("MAD to float", lambda row: row.fidelity and row.fidelity.mad),
    ("dtSSD to float", lambda row: row.fidelity and row.fidelity.dtssd),
    ("held-out MAD to float", lambda row: row.held_out and row.held_out.mad),
    ("held-out dtSSD to float", lambda row: row.held_out and row.held_out.dtssd),
    ("peak GB", lambda row: row.cost.peak_gb),
    ("minutes", lambda row: row.cost.minutes),
)
"""Columns after the metrics: heading and number."""
_FURTHER = tuple(heading for heading, _ in _NUMBERS[2:])
"""Headings, or their prefixes, of the columns that the terminal shows in a second table."""


def _float_row(rows: Sequence[ResultRow]) -> ResultRow | None:
    if not rows:
        raise PTQ4VMError("There are no results to show. Give at least one row.")
    float_rows = [row for row in rows if row.method == FLOAT]
    if len(float_rows) > 1:
        raise PTQ4VMError(f"{len(float_rows)} rows are of the float network. Keep one of them.")
    return float_rows[0] if float_rows else None


def _with_ratio(value: float | None, times: float | None) -> str:
    """Format a number, with its ratio to another in brackets where there is one."""
    return format_number(value) + ("" if times is None else f" (×{times:.2f})")
