"""Faster resizing and averaging of maps with few channels.

OpenVINO's kernels vectorize over channels, but frames, mattes and guided filters have only one to
four. At full frame size, those kernels took half of the time, and most of it with AVX-512. The
replacements use copies and small matrix products.

They count pixels in integers. A runtime may compute floats in bfloat16, which has no odd numbers
above 256, or in float16, which ends at 65,504.
"""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from fractions import Fraction
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from ptq4vm.settings.export import ExportOptions

_FEW = 8
"""Values in a vector of AVX2."""
_COLORS = 3
_ROWS = 8
"""Rows of a product; frames usually have a multiple of 8 rows and columns."""
_PIXEL = 2**15
"""Fixed-point unit of positions: the largest power of two in float16."""


def faster_functions(traced: nn.Module, options: ExportOptions) -> AbstractContextManager[Any]:
    """Return the context of a trace, which replaces the functions that are slow in its target."""
    if options.graph_target == "openvino":
        return FewChannels(fixed_size=not options.dynamic_size)
    # Float models keep the usual operators, for GPUs and for the quantizers of others.
    has_integers = any(buffer.dtype == torch.int8 for buffer in traced.buffers())
    if options.graph_target == "onnxruntime" and has_integers:
        return MatrixProducts()
    return nullcontext()


class MatrixProducts(TorchFunctionMode):
    """Context that averages colors and enlarges mattes by matrix products, for ONNX Runtime."""

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        options = kwargs or {}
        result = None
        if func is F.interpolate and options["size"] is not None and args[0].shape[1] == 1:
            result = _interpolate(args[0], options)
        elif func is Tensor.mean and args[1:] == (1,) and options == {"keepdim": True}:
            result = _mix_colors(args[0])
        return func(*args, **options) if result is None else result


class FewChannels(TorchFunctionMode):
    """Context that replaces bilinear resizing and averaging for maps with few channels.

    Args:
        fixed_size: whether a trace holds for one size only, whose halves can be known.
    """

    def __init__(self, fixed_size: bool = False) -> None:
        super().__init__()
        self._fixed_size = fixed_size

    def __torch_function__(
        self,
        func: Any,
        types: Any,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        options = kwargs or {}
        result = None
        if func is F.interpolate:
            result = _interpolate(args[0], options, self._fixed_size)
        elif func is torch._C._nn.upsample_bilinear2d and len(args) > 2:  # of from_module
            x, size, align_corners = args[:3]
            result = _resize_few(x, size, align_corners)
        elif func is Tensor.mean and args[1:] == (1,) and options == {"keepdim": True}:
            result = _average_colors(args[0])
        elif func is F.avg_pool2d and args[1:] == (2, 2):
            result = _average_pixels(args[0], options, self._fixed_size)
        return func(*args, **options) if result is None else result


# ---- functions that are replaced; None where torch's own is as fast ------------------------------


def _interpolate(x: Tensor, options: Mapping[str, Any], fixed_size: bool = False) -> Tensor | None:
    """Replace :func:`torch.nn.functional.interpolate`."""
    if options["mode"] != "bilinear" or options["antialias"] or x.shape[1] >= _FEW:
        return None
    align_corners = bool(options["align_corners"])
    if options["size"] is not None:
        return _resize_few(x, options["size"], align_corners)
    ratio = options["scale_factor"]
    down, across = ratio if isinstance(ratio, Sequence) else (ratio, ratio)
    if down % 1 == across % 1 == 0:
        return enlarge(x, x.shape[2] * int(down), x.shape[3] * int(across), align_corners)
    shrinks = isinstance(ratio, float) and ratio < 1 and not options["recompute_scale_factor"]
    if not shrinks or align_corners:
        return None
    if fixed_size:
        height, width = F.interpolate(x, **options).shape[2:]
    else:  # a runtime may round the ratio of its own operator to 16 bits
        numerator, denominator = _as_fraction(ratio)
        height, width = (side * numerator // denominator for side in x.shape[2:])
    return shrink(x, height, width, ratio)


def _resize_few(x: Tensor, size: Any, align_corners: bool) -> Tensor | None:
    """Replace bilinear interpolation to a size."""
    if not isinstance(size, Sequence) or x.shape[1] >= _FEW:
        return None
    height, width = size
    is_constant = isinstance(height, int) and isinstance(width, int)
    if is_constant and not align_corners and height <= x.shape[2] and width <= x.shape[3]:
        return _pick(_pick(x, 2, height), 3, width)  # as for a network with its own size
    if height < x.shape[2] or width < x.shape[3]:
        return None
    return enlarge(x, height, width, align_corners)


def _average_colors(x: Tensor) -> Tensor | None:
    """Replace the mean over channels."""
    if x.shape[1] != _COLORS:
        return None
    red, green, blue = x.split(1, 1)
    return (red + green + blue) / _COLORS


def _mix_colors(x: Tensor) -> Tensor | None:
    """Replace the mean over channels by a product, which reads the frame only once."""
    if x.shape[1] != _COLORS:
        return None
    batch, _, *sides = x.shape
    shares = torch.full((1, _COLORS), 1 / _COLORS)
    return (shares @ x.reshape(batch, _COLORS, -1)).reshape(batch, 1, *sides)


def _average_pixels(x: Tensor, options: Mapping[str, Any], fixed_size: bool) -> Tensor | None:
    """Replace the mean of 2x2 pixels."""
    if x.shape[1] != _COLORS or options.keys() & {"padding", "divisor_override"}:
        return None
    height, width = x.shape[2:]
    if fixed_size and height % 2 == width % 2 == 0:
        rows = x[:, :, 0::2] + x[:, :, 1::2]
        return (rows[..., 0::2] + rows[..., 1::2]) / 4
    if options.get("ceil_mode"):  # an odd last row is mixed with itself
        return shrink(x, (height + 1) // 2, (width + 1) // 2, 0.5)
    return None


# ---- the replacements ----------------------------------------------------------------------------


def shrink(x: Tensor, height: int, width: int, ratio: float) -> Tensor:
    """Interpolate (B, C, h, w) to (B, C, height, width) at a ratio below 1, bilinearly."""
    unit, step = _as_fraction(ratio)
    for axis, count in ((2, height), (3, width)):
        indices = torch.arange(count, device=x.device)
        x = _mix(x, axis, *_split((2 * indices + 1) * step - unit, 2 * unit, x.shape[axis]))
    return x


def _as_fraction(ratio: float) -> tuple[int, int]:
    return Fraction(ratio).limit_denominator(_PIXEL // 2).as_integer_ratio()


def resize(x: Tensor, size: Tensor, scale: Tensor) -> Tensor:
    """Interpolate (B, C, h, w) like :func:`shrink`, with size and scales as graph inputs."""
    steps = _steps(_as_tensor(x.shape[2], x.shape[3]), _as_tensor(size[0], size[1]), scale)
    for axis, count, step in ((2, size[0], steps[0]), (3, size[1], steps[1])):
        indices = torch.arange(count, device=x.device)  # type: ignore[call-overload]
        first = torch.div(step - _PIXEL, 2, rounding_mode="trunc")
        x = _mix(x, axis, *_split(first + indices * step, _PIXEL, x.shape[axis]))
    return x


def _as_tensor(height: Any, width: Any) -> Tensor:
    """Return two sides as a tensor. In a trace, they are tensors or symbols."""
    zero = torch.zeros(1, dtype=torch.int64)
    return torch.cat([zero + height, zero + width])


def _steps(sides: Tensor, new_sides: Tensor, scale: Tensor) -> Tensor:
    """Return the distances between new rows and between new columns, in units of ``_PIXEL``.

    In 16 bits, the rounding of a scale would move the last columns by pixels. So the sizes decide
    wherever the runtime's floats can't tell their ratio from the scale.
    """
    distances = 1 / scale
    whole = distances.floor()
    by_scale = whole.long() * _PIXEL + ((distances - whole) * _PIXEL).round().long()

    by_sizes = torch.div(sides * _PIXEL + new_sides // 2, new_sides, rounding_mode="trunc")
    size_ratios = sides.float() / new_sides.float()
    # New sides are rounded down. So of two axes with one scale, the smaller ratio is the closer.
    has_one_scale = scale[0] == scale[1]
    by_sizes = torch.where(has_one_scale, by_sizes.min(), by_sizes)
    size_ratios = torch.where(has_one_scale, size_ratios.min(), size_ratios)

    agrees = distances + (size_ratios - distances) / 5 == distances  # within two last places
    return torch.where(agrees, by_sizes, by_scale)


def _pick(x: Tensor, axis: int, count: int) -> Tensor:
    """Resize to ``count`` rows (axis 2) or columns (axis 3), each mixed from two.

    If x has as many, both selections keep everything, and OpenVINO removes them.
    """
    indices = torch.arange(count, device=x.device)
    lower, fractions = _positions(indices, x.shape[axis], count, align_corners=False)
    return _mix(x, axis, lower, fractions)


def _mix(x: Tensor, axis: int, lower: Tensor, fractions: Tensor) -> Tensor:
    """Interpolate between the rows or columns ``lower`` and the next ones."""
    lower_values = x.index_select(axis, lower)
    # Not by a comparison: on Arm, OpenVINO would add its result in 8 bits (seen in 2026.5).
    upper_values = x.index_select(axis, lower + fractions.ceil().long())
    weights = fractions.to(x.dtype).reshape((-1, 1) if axis == 2 else (-1,))
    return lower_values + weights * (upper_values - lower_values)


def _positions(
    indices: Tensor, rows: int, count: int, align_corners: bool
) -> tuple[Tensor, Tensor]:
    """Return the positions of ``count`` new rows among the old ``rows``, as :func:`_split` does."""
    if align_corners:
        return _split(indices * (rows - 1), _gaps(count), rows)
    return _split((2 * indices + 1) * rows - count, 2 * count, rows)


def _split(numerators: Tensor, denominator: int, rows: int) -> tuple[Tensor, Tensor]:
    """Return the integer and the fractional part of positions, clamped to [0, rows - 1]."""
    numerators = numerators.clamp(min=0).clamp(max=(rows - 1) * denominator)
    whole = torch.div(numerators, denominator, rounding_mode="trunc")
    remainders = numerators - whole * denominator
    return whole, remainders.float() / denominator


def _gaps(count: Any) -> Any:
    """Return the number of gaps between rows, at least 1. In a trace, a size may be a tensor."""
    return (count - 1).clamp(min=1) if isinstance(count, Tensor) else torch.sym_max(count - 1, 1)


def enlarge(x: Tensor, height: int, width: int, align_corners: bool = False) -> Tensor:
    """Interpolate (B, C, h, w) to (B, C, height, width), bilinearly; neither side may shrink."""
    # Columns first, while there are few rows. They are enlarged as rows, which lie in one piece.
    wide = _transpose(_more_rows(_transpose(x), width, align_corners))
    return _more_rows(wide, height, align_corners)


def _transpose(x: Tensor) -> Tensor:
    """Swap rows and columns, as a change of layout: OpenVINO has a fast kernel only for that."""
    batch, channels, height, width = x.shape
    planes = x.reshape(-1, 1, height, width).permute(0, 3, 1, 2)
    return planes.reshape(batch, channels, width, height)


def _more_rows(x: Tensor, count: int, align_corners: bool) -> Tensor:
    rows = x.shape[2]
    groups = (count + _ROWS - 1) // _ROWS
    indices = torch.arange(_ROWS * groups, device=x.device).reshape(-1, _ROWS, 1)
    lower, fractions = _positions(indices, rows, count, align_corners)
    # The rows from which each group of results is mixed, shares of 0 included.
    reach = (_ROWS - 1) * rows // (_gaps(count) if align_corners else count) + 3
    sources = lower[:, :1] + torch.arange(reach, device=x.device)
    distances = ((lower - sources).float() + fractions).abs()
    weights = (1 - distances).relu().to(x.dtype)
    source_rows = x.index_select(2, sources.clamp(max=rows - 1).flatten())
    # One batch dimension, without broadcasting: OpenVINO has no other float16 kernel on Arm.
    weights = weights.repeat(x.shape[0] * x.shape[1], 1, 1)
    mixed = weights @ source_rows.reshape(-1, reach, x.shape[3])
    return mixed.reshape(*x.shape[:2], _ROWS * groups, x.shape[3])[:, :, :count]
