"""Pictures of a run: mattes side by side, and the sensitivity of layers."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.files import atomic_write

if TYPE_CHECKING:  # imported by the functions that draw, so that run folders are read without them
    import numpy as np
    from matplotlib.axes import Axes
    from matplotlib.image import AxesImage
    from torch import Tensor

ERROR_MAX = 0.25
"""Error in alpha at the upper end of the heat maps' color scale."""
_COLUMN_INCHES = 3.0
_TITLE_INCHES = 1.4
_BAR_INCHES = 0.9
_TITLE_LETTERS = 18


class Strip(NamedTuple):
    """One frame and its alpha mattes before and after quantization, on any device."""

    title: str
    """Title to the left of the row, e.g. clip and frame."""
    src: Tensor
    """(3, H, W) RGB in [0, 1]."""
    true_alpha: Tensor | None
    """(1, H, W) in [0, 1]; None without ground truth."""
    float_alpha: Tensor
    """(1, H, W) alpha of the float network."""
    quantized_alpha: Tensor
    """(1, H, W) alpha of the quantized network."""


def draw_strips(
    strips: Sequence[Strip], path: str | Path, error_max: float = ERROR_MAX, dpi: int = 110
) -> None:
    """Draw one row per frame: source, true alpha, float alpha, quantized alpha, error.

    The error is |quantized - true| if every strip has true alpha. Otherwise that column is left
    out and the error is |quantized - float|; the heading shows which. The color scale is fixed, so
    that pictures of different runs are comparable; larger errors have the last color.

    Args:
        strips: at least one; frame sizes may differ.
        path: .png file, written atomically.
        error_max: error in alpha at the upper end of the color scale.
        dpi: pixels per inch; a column is three inches wide.

    Raises:
        PTQ4VMError: there are no strips, tensor shapes don't match, or the file can't be written.
    """
    from matplotlib.figure import Figure

    if not strips:
        raise PTQ4VMError("There are no frames to draw. Give at least one.")
    for strip in strips:
        _check(strip)
    with_truth = all(strip.true_alpha is not None for strip in strips)
    if with_truth:
        headings = ["source", "true alpha", "float alpha", "quantized alpha", "|quantized − true|"]
    else:
        headings = ["source", "float alpha", "quantized alpha", "|quantized − float|"]
    shapes = [strip.src.shape[-2:] for strip in strips]
    heights = [_COLUMN_INCHES * height / width for height, width in shapes]
    width = _TITLE_INCHES + _COLUMN_INCHES * len(headings) + _BAR_INCHES
    size = (width, sum(heights) + 0.1 * len(strips) + 0.5)
    # Not pyplot, which keeps figures alive and selects a backend for the whole process.
    figure = Figure(figsize=size, dpi=dpi, layout="constrained")
    axes = figure.subplots(
        len(strips), len(headings), squeeze=False, gridspec_kw={"height_ratios": heights}
    )
    for row, strip in zip(axes, strips, strict=True):
        heat = _draw_row(row, strip, with_truth, error_max)
    for axis, heading in zip(axes[0], headings, strict=True):
        axis.set_title(heading, fontsize=12)
    figure.colorbar(heat, ax=list(axes[:, -1]), extend="max", label="error in alpha (0…1)")
    with atomic_write(Path(path)) as temporary:
        figure.savefig(temporary)


def _draw_row(axes: Sequence[Axes], strip: Strip, with_truth: bool, error_max: float) -> AxesImage:
    """Draw one row and return its heat map, for the color bar."""
    mattes = [strip.float_alpha, strip.quantized_alpha]
    if with_truth and strip.true_alpha is not None:
        mattes.insert(0, strip.true_alpha)
    for axis in axes:
        axis.set_xticks([])
        axis.set_yticks([])
    axes[0].imshow(_array(strip.src).transpose(1, 2, 0))
    lines = strip.title.replace("/", "/\n").splitlines()
    title = "\n".join(textwrap.fill(line, _TITLE_LETTERS) for line in lines)
    axes[0].set_ylabel(
        title, rotation=0, ha="right", va="center", fontsize=11, labelpad=8, parse_math=False
    )
    for axis, matte in zip(axes[1:-1], mattes, strict=True):
        axis.imshow(_array(matte)[0], cmap="gray", vmin=0, vmax=1)
    error = abs(_array(strip.quantized_alpha) - _array(mattes[0]))[0]
    return axes[-1].imshow(error, cmap="inferno", vmin=0, vmax=error_max)


def _check(strip: Strip) -> None:
    size = strip.src.shape[-2:]
    for name, tensor in strip._asdict().items():
        if name == "title" or tensor is None:
            continue
        shape = (3 if name == "src" else 1, *size)
        if tensor.shape != shape:
            raise PTQ4VMError(
                f"{name} of the strip {strip.title!r} has the shape {tuple(tensor.shape)} instead "
                f"of {shape}. All pictures of a strip need one size."
            )


def _array(tensor: Tensor) -> np.ndarray:
    return tensor.detach().float().clamp(0, 1).cpu().numpy()


# ---- sensitivity ---------------------------------------------------------------------------------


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
    # Not pyplot, as above.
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
