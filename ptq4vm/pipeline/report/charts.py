"""Chart layouts for a run's report. The page template draws them as SVG.

Matplotlib would take a second per chart. These charts are also interactive: hiding a line rescales
the chart, and each bar has a tooltip.
"""

import math
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import NamedTuple

from matplotlib.ticker import MaxNLocator

from ptq4vm.pipeline.report.layers import Layer, Signal
from ptq4vm.pipeline.report.row_files import Losses, RowFiles, read_sensitivity, values_by_frame
from ptq4vm.pipeline.report.tables import HEADINGS
from ptq4vm.results.run_folder import RunFolder

_WIDTH, _HEIGHT = 560, 220
_LEFT, _RIGHT, _TOP, _BOTTOM = 48, 8, 10, 26
_MOST_POINTS = 240
_PLOT = 132
"""Height of the bars, in pixels."""
_LETTER = 6.0
"""Width of a letter in vertical labels below bars, in pixels."""


class Tick(NamedTuple):
    """Grid line and its label."""

    place: float
    label: str


class Line(NamedTuple):
    """One series of a line chart."""

    number: int
    """Index of the color."""
    title: str
    points: str
    """Value of the ``points`` attribute of an SVG polyline."""
    highest: float
    """Maximum of the plotted values."""


class LineChart(NamedTuple):
    """Line chart of values by index, one line per series."""

    title: str
    width: int
    height: int
    left: int
    bottom: int
    top: float
    """Value at the upper edge; the lower edge is 0."""
    lines: tuple[Line, ...]
    x_ticks: tuple[Tick, ...]
    y_ticks: tuple[Tick, ...]
    merged: int
    """Number of consecutive values that are averaged to one point."""


class Bar(NamedTuple):
    """Bar and its tooltip."""

    number: int
    x: float
    y: float
    width: float
    height: float
    text: str


class BarChart(NamedTuple):
    """Grouped bar chart: one group per name, one bar per series in each group."""

    title: str
    width: int
    height: int
    left: int
    bottom: int
    bars: tuple[Bar, ...]
    series: tuple[str, ...]
    x_ticks: tuple[Tick, ...]
    """Names below the groups; empty if a chart below shows them."""
    y_ticks: tuple[Tick, ...]


def line_chart(title: str, series: Mapping[int, tuple[str, Sequence[float]]]) -> LineChart:
    """Lay out a line chart of values over their index, from 0.

    Args:
        title: title of the chart.
        series: (title, values) by index of the color; values are finite, at least one per series.
    """
    longest = max(len(values) for _, values in series.values())
    merged = math.ceil(longest / _MOST_POINTS)
    top = round_up(max(max(values) for _, values in series.values()))
    plot_width = _WIDTH - _LEFT - _RIGHT
    plot_height = _HEIGHT - _TOP - _BOTTOM

    def x(index: float) -> float:
        return _LEFT + plot_width * index / max(1, longest - 1)

    def y(value: float) -> float:
        return _TOP + plot_height * (1 - value / top)

    lines = []
    for color, (label, values) in series.items():
        points = []
        highest = -math.inf
        for start in range(0, len(values), merged):
            chunk = values[start : start + merged]
            mean = sum(chunk) / len(chunk)
            points.append(f"{x(start):.1f},{y(mean):.2f}")
            highest = max(highest, mean)
        lines.append(Line(color, label, " ".join(points), highest))

    indices = MaxNLocator(6, integer=True).tick_values(0, max(1, longest - 1))
    x_ticks = [Tick(x(index), f"{index:.0f}") for index in indices if 0 <= index <= longest - 1]
    quarters = [top * quarter / 4 for quarter in range(5)]
    y_ticks = [Tick(y(value), f"{value:g}") for value in quarters]
    return LineChart(
        title=title,
        width=_WIDTH,
        height=_HEIGHT,
        left=_LEFT,
        bottom=_HEIGHT - _BOTTOM,
        top=top,
        lines=tuple(lines),
        x_ticks=tuple(x_ticks),
        y_ticks=tuple(y_ticks),
        merged=merged,
    )


def round_up(value: float) -> float:
    """Round up to a number whose quarters are easy to read; 1 for (nearly) 0.

    The page's script has the same function.
    """
    if value <= 1e-300:
        return 1.0
    power = 10.0 ** math.floor(math.log10(value))
    return power * next(
        mantissa
        for mantissa in (1, 1.2, 1.6, 2, 3, 4, 6, 8, 10)
        if value <= mantissa * power * (1 + 1e-9)
    )


def bar_chart(
    title: str,
    names: Sequence[str],
    series: Mapping[str, Sequence[float | None]],
    logarithmic: bool = False,
    named: bool = True,
    group: int = 13,
) -> BarChart:
    """Lay out a grouped bar chart.

    Args:
        title: title of the chart.
        names: names of the groups.
        series: one value per group; None and non-finite values have no bar.
        logarithmic: use a logarithmic scale; values that aren't positive have no bar.
        named: show the names below the groups.
        group: width of a group in pixels.
    """
    scale = math.log10 if logarithmic else float
    heights = {}
    for label, values in series.items():
        for index, value in enumerate(values):
            if value is not None and math.isfinite(value) and (value > 0 or not logarithmic):
                heights[label, index] = scale(value)
    ticks = _value_ticks(list(heights.values()) or [0.0], logarithmic)
    lowest, highest = min(ticks), max(ticks)
    bottom = _TOP + _PLOT

    def y(height: float) -> float:
        return bottom - _PLOT * (height - lowest) / (highest - lowest)

    base = y(lowest if logarithmic else 0.0)
    bar_width = (group - 3) / len(series)
    colors = {label: color for color, label in enumerate(series)}
    bars = []
    for (label, index), height in heights.items():
        value_y = y(height)
        bar = Bar(
            number=colors[label],
            x=_LEFT + index * group + 1.5 + colors[label] * bar_width,
            y=min(value_y, base),
            width=bar_width,
            height=abs(base - value_y),
            text=f"{names[index]}: {label} {series[label][index]:.4g}",
        )
        bars.append(bar)

    labels: list[Tick] = []
    label_height = 0
    if named:
        labels = [Tick(_LEFT + (index + 0.5) * group, name) for index, name in enumerate(names)]
        label_height = math.ceil(_LETTER * max(map(len, names)))
    return BarChart(
        title=title,
        width=_LEFT + group * len(names) + _RIGHT,
        height=bottom + 10 + label_height,
        left=_LEFT,
        bottom=bottom,
        bars=tuple(bars),
        series=tuple(series),
        x_ticks=tuple(labels),
        y_ticks=tuple(Tick(y(height), f"{value:g}") for height, value in ticks.items()),
    )


def _value_ticks(heights: Sequence[float], logarithmic: bool) -> dict[float, float]:
    """Return the values at the grid lines, by their height on the chart's scale."""
    if logarithmic:
        lowest = math.floor(min(heights))
        highest = max(math.ceil(max(heights)), lowest + 1)
        return {float(power): 10.0**power for power in range(lowest, highest + 1)}
    bottom = min(0.0, *heights)
    top = max(0.0, *heights) or 1.0
    ticks = MaxNLocator(4).tick_values(bottom, top)
    return {float(tick): float(tick) for tick in ticks}


# ---- charts from the files of a run --------------------------------------------------------------


_CURVES = ("mad", "dtssd")
Legend = list[tuple[int, str, bool]]
"""For each line: its color index, its title, and whether it is initially visible."""


def curves(rows: Sequence[RowFiles], several: bool) -> tuple[Legend, dict[str, list[LineChart]]]:
    """Lay out the errors of each clip by frame, one line per row.

    Args:
        rows: files of the rows.
        several: True if the run has several bits, which the titles then name.

    Returns:
        Legend, and the MAD and dtSSD charts of each clip.
    """
    errors = [values_by_frame(row.stem) for row in rows]
    last_rows = {row.bits: index for index, row in enumerate(rows)}
    legend = []
    for index, row in enumerate(rows):
        if errors[index]:
            legend.append((index, _label(row, several), last_rows[row.bits] == index))

    charts = {}
    clips = dict.fromkeys(chain(*errors))  # each clip once, in order
    for clip in clips:
        errors_of_clip = [errors_of_row.get(clip, {}) for errors_of_row in errors]
        charts_of_clip = []
        for metric in _CURVES:
            title = HEADINGS[metric]
            if not any(metric in metrics for metrics in errors_of_clip):  # no true alpha
                metric, title = f"{metric}_to_float", f"{title} to float"
            lines = {}
            for index, label, _ in legend:
                values = errors_of_clip[index].get(metric, [])
                if values and all(map(math.isfinite, values)):
                    lines[index] = (label, values)
            if lines:
                charts_of_clip.append(line_chart(title, lines))
        if charts_of_clip:
            charts[clip] = charts_of_clip
    return legend, charts


def _label(row: RowFiles, several: bool) -> str:
    return f"{row.title} {row.bits}" if several and row.bits else row.title


def layer_charts(
    run: RunFolder, layers: Sequence[Layer], signals: Mapping[str, Signal]
) -> list[BarChart]:
    """Lay out bits, signal-to-noise ratios and sensitivity of the layers, one below the other.

    Bits that are the same in all layers need no chart.

    Args:
        run: run whose sensitivity file is read, if it has one.
        layers: layers of a quantized network.
        signals: ratios by layer; empty if not measured.
    """
    names = [layer.name for layer in layers]
    charts: dict[str, dict[str, list[float | None]]] = {}  # series by title

    if len({layer.bits for layer in layers} - {"float"}) > 1:
        charts["bits"] = {
            "weights": [layer.weight_bits for layer in layers],
            "activations": [layer.activation_bits for layer in layers],
        }

    ratios = [signals.get(name, Signal(None, None)) for name in names]
    charts["signal to quantization noise, dB"] = {
        "weights": [ratio.weights for ratio in ratios],
        "output": [ratio.output for ratio in ratios],
    }

    sensitivity = read_sensitivity(run)
    tested_bits = dict.fromkeys(chain(*sensitivity.values()))  # each once, in order
    sensitivity_title = "sensitivity: MAD ×10³ to float of each layer quantized alone"
    charts[sensitivity_title] = {
        bits: [sensitivity.get(name, {}).get(bits) for name in names] for bits in tested_bits
    }

    measured = []
    for title, series in charts.items():
        if any(value is not None for value in chain(*series.values())):
            measured.append(title)
    return [
        bar_chart(
            title,
            names,
            charts[title],
            logarithmic=title == sensitivity_title,
            named=title == measured[-1],
        )
        for title in measured
    ]


def block_charts(
    losses: Sequence[Losses], blocks: Mapping[str, Sequence[str]]
) -> list[tuple[str, BarChart]]:
    """Lay out the block losses of each block reconstruction row, for each bit width.

    Args:
        losses: losses of the rows.
        blocks: names of the blocks, by bits.

    Returns:
        Titles and charts.
    """
    charts = []
    for fit in losses:
        if not fit.nearest:  # global calibration, or nothing was learned
            continue
        # Retrained blocks have no loss of their own.
        names = {
            index: name for index, name in enumerate(blocks[fit.row.bits]) if index in fit.hard
        }
        series = {
            "rounded to nearest": [fit.nearest.get(index) for index in names],
            "as learned": [fit.hard.get(index) for index in names],
        }
        labels = list(names.values())
        chart = bar_chart("loss of each block", labels, series, logarithmic=True, group=20)
        charts.append((f"{fit.row.title}, {fit.row.bits}", chart))
    return charts


def retraining_charts(losses: Sequence[Losses]) -> list[LineChart]:
    """Lay out the loss of each retrained part over its logged steps."""
    charts = []
    for fit in losses:
        for part, curve in fit.retraining.items():
            title = f"{fit.row.title}, {fit.row.bits}: loss of retraining the {part} blocks"
            if curve:
                charts.append(line_chart(title, {1: (part, curve)}))
    return charts


def loss_chart(losses: Sequence[Losses], several: bool) -> LineChart | None:
    """Lay out the losses of global calibration by step; None if there are none.

    Args:
        losses: losses of the rows that were calibrated globally.
        several: as for :func:`curves`.
    """
    if not losses:
        return None
    series = {color: (_label(fit.row, several), fit.loss) for color, fit in enumerate(losses, 1)}
    return line_chart("loss of global calibration", series)
