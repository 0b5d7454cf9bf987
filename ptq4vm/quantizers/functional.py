"""Uniform quantization as pure functions.

``x_int = clamp(round(x / scale) + zero_point, quant_min, quant_max)`` and ``x_hat = scale * (x_int
- zero_point)``. Rounding is half to even, before the zero point is added, as in ONNX's
QuantizeLinear.
"""

import math

import torch
from torch import Tensor

ZETA, GAMMA = 1.1, -0.1
"""AdaRound's stretch parameters. They let h reach 0 and 1 at finite V, unlike a plain sigmoid."""


def clamp_ste(x: Tensor, low: float, high: float) -> Tensor:
    """Clamp, with a straight-through gradient.

    torch's own clamp also blocks the gradient of values at the bounds.
    """
    return x + (x.clamp(low, high) - x).detach()


def quantize_tensor(
    x: Tensor,
    scale: Tensor,
    zero_point: Tensor,
    quant_min: int,
    quant_max: int,
    out: Tensor | None = None,
) -> Tensor:
    """Return integer codes in x's dtype, written to ``out`` if given.

    ``scale`` and ``zero_point`` broadcast against x.
    """
    # Divide, as ONNX does. Multiplying by 1 / scale would round some ties differently.
    return torch.div(x, scale, out=out).round_().add_(zero_point).clamp_(quant_min, quant_max)


def dequantize_tensor(x_int: Tensor, scale: Tensor, zero_point: Tensor) -> Tensor:
    """Return the float values of integer codes."""
    return (x_int - zero_point) * scale


def choose_qparams(
    low: Tensor, high: Tensor, quant_min: int, quant_max: int, grid: str
) -> tuple[Tensor, Tensor]:
    """Return scale and zero point that cover [low, high] and represent zero exactly.

    Zero must be exact for zero padding.

    Args:
        low: Lowest values to represent, any shape.
        high: Highest values, same shape.
        quant_min: Lowest code.
        quant_max: Highest code.
        grid: ``affine`` (any zero point), ``unsigned`` (from zero upwards) or ``symmetric`` (zero
            point 0).

    Returns:
        Scale and zero point, shaped as ``low``.
    """
    low = low.clamp(max=0.0)
    high = high.clamp(min=0.0)
    if grid == "symmetric":
        # The negative side has one more code than the positive side. Either may set the scale.
        scale = torch.maximum(high / quant_max, low / quant_min)
    elif grid == "affine":
        scale = (high - low) / (quant_max - quant_min)
    else:
        scale = high / (quant_max - quant_min)
    # A tensor of zeros has no range.
    scale = scale.clamp(min=1e-8)
    if grid != "affine":
        return scale, torch.zeros_like(scale)
    zero_point = quant_min - (low / scale).round()
    return scale, zero_point.clamp(quant_min, quant_max)


def rectified_sigmoid(v: Tensor) -> Tensor:
    """h(V) = clamp(sigmoid(V) (ζ - γ) + γ, 0, 1), with ζ = 1.1 and γ = -0.1."""
    return (torch.sigmoid(v) * (ZETA - GAMMA) + GAMMA).clamp(0.0, 1.0)


def inverse_rectified_sigmoid(h: Tensor) -> Tensor:
    """V such that :func:`rectified_sigmoid` (V) = h, for h in [0, 1]."""
    return -torch.log((ZETA - GAMMA) / (h - GAMMA) - 1.0)


def annealed_beta(
    progress: float, warmup: float, start: float = 20.0, end: float = 2.0
) -> float | None:
    """Anneal the exponent β of AdaRound's regularizer on a cosine schedule.

    Args:
        progress: fraction of the block's steps completed, in [0, 1].
        warmup: fraction of the steps that run without the regularizer.
        start: β at the end of the warm-up.
        end: β at the last step.

    Returns:
        β; None during the warm-up.
    """
    if progress < warmup:
        return None
    # A large β penalises only h near ½; as it falls, all h are driven to 0 or 1.
    t = (progress - warmup) / max(1.0 - warmup, 1e-8)
    return end + 0.5 * (start - end) * (1.0 + math.cos(t * math.pi))
