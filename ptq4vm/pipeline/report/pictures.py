"""The picture of the sensitivity of layers."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.files import atomic_write

if TYPE_CHECKING:  # imported by the function that draws, so that run folders are read without it
    from matplotlib.axes import Axes

_LAYER_INCHES = 0.19
_PANEL_INCHES = 3.0
_MARKERS = "ov^sD"


class LayerBar(NamedTuple):
    """Sensitivity of one layer, quantized alone."""

    name: str
    """Dotted module name; bars are colored by its first component."""
    mad: Mapping[str, float]
    """MAD ×10³ to the float network's mattes, by bits; every layer has the same bits."""
    dtssd: Mapping[str, float]
    """dtSSD ×10² to the float network's mattes, by bits."""


def draw_sensitivity(layers: Sequence[LayerBar], path: str | Path, dpi: int = 110) -> None:
    """Draw a MAD panel and a dtSSD panel with one bar per layer, on a logarithmic scale.

    Layers keep their order. Bars show the first of the bits, markers the others.

    Args:
        layers: at least one layer.
        path: .png file, written atomically.
        dpi: pixels per inch.

    Raises:
        PTQ4VMError: there are no layers or no bits, or the file can't be written.
    """
    from matplotlib import colormaps
    from matplotlib.figure import Figure
    from matplotlib.patches import Patch

    if not layers or not layers[0].mad:
        raise PTQ4VMError("There are no measured layers to draw. Give at least one.")
    components = [layer.name.split(".")[0] for layer in layers]
    palette = colormaps["tab10"].colors  # type: ignore[attr-defined]
    colors: dict[str, Any] = {}
    for component in components:
        if component not in colors:
            colors[component] = palette[len(colors) % len(palette)]
    size = (max(7.0, 1.2 + _LAYER_INCHES * len(layers)), 2 * _PANEL_INCHES + 2.0)
    # Not pyplot, which keeps figures alive and selects a backend for the whole process.
    figure = Figure(figsize=size, dpi=dpi, layout="constrained")
    above, below = figure.subplots(2, 1, sharex=True)
    bar_colors = [colors[component] for component in components]
    _draw_panel(above, [layer.mad for layer in layers], bar_colors, "MAD ×10³ to float")
    _draw_panel(below, [layer.dtssd for layer in layers], bar_colors, "dtSSD ×10² to float")
    names = [".".join(layer.name.split(".")[1:]) or layer.name for layer in layers]
    below.set_xticks(range(len(layers)), names, rotation=90, fontsize=8, parse_math=False)
    below.set_xlim(-0.7, len(layers) - 0.3)
    bits = next(iter(layers[0].mad))
    above.set_title(
        f"Each layer alone at {bits}, all others float; in order of execution", fontsize=12
    )
    handles = [Patch(color=color, label=component) for component, color in colors.items()]
    markers, _ = above.get_legend_handles_labels()
    handles += markers
    figure.legend(handles=handles, loc="outside upper center", ncols=len(handles), fontsize=10)
    with atomic_write(Path(path)) as temporary:
        figure.savefig(temporary)


def _draw_panel(
    axes: Axes, values: Sequence[Mapping[str, float]], colors: Sequence[object], label: str
) -> None:
    first, *others = values[0]
    axes.bar(range(len(values)), [value[first] for value in values], color=colors, width=0.8)
    for marker, bits in zip(_MARKERS, others, strict=False):
        axes.plot(
            [value[bits] for value in values],
            marker,
            markersize=4,
            label=bits,
            markerfacecolor="white",
            markeredgecolor="black",
            markeredgewidth=0.8,
        )
    positive = [number for value in values for number in value.values() if number > 0]
    if positive:
        axes.set_yscale("log")
        axes.set_ylim(bottom=min(positive) / 1.5)
    axes.set_ylabel(label, fontsize=11)
    axes.grid(axis="y", alpha=0.3)
    axes.set_axisbelow(True)
