"""Quantization operators with hand-written backward passes, for speed on CPUs.

Tests compare their values and gradients with the plain formulas in ``tests/reference``.
"""

import math
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from ptq4vm.quantizers.functional import GAMMA, ZETA, quantize_tensor

_CHUNK_SIZE = 2**17
"""Values per chunk of a large tensor on CPU; a few such chunks fit into the cache."""


# ---- quantize and dequantize ---------------------------------------------------------------------


def fake_quantize(
    x: Tensor,
    scale: Tensor,
    zero_point: Tensor,
    quant_min: int,
    quant_max: int,
    keep: Tensor | None = None,
) -> Tensor:
    """Quantize and dequantize, differentiable in x, scale and zero_point (LSQ+, arXiv 2004.09576).

    Values that round to ``quant_min`` or ``quant_max`` count as inside the range and keep their
    gradient. The backward pass is custom because torch's own clamp and learnable fake-quantize are
    2 to 10 times slower on CPU.

    Args:
        x: Any shape.
        scale: Positive; broadcasts against x.
        zero_point: Integers as floats, same shape as scale.
        quant_min: Lowest code.
        quant_max: Highest code; the range must include code 0.
        keep: Booleans shaped as x; where False, x passes through unchanged (QDrop).

    Example:
        >>> import torch
        >>> from ptq4vm.quantizers import choose_qparams, fake_quantize
        >>> low, high = torch.tensor([-1.0]), torch.tensor([2.0])
        >>> scale, zero_point = choose_qparams(low, high, 0, 3, "affine")
        >>> scale, zero_point
        (tensor([1.]), tensor([1.]))
        >>> fake_quantize(torch.tensor([-1.4, 0.2, 0.7, 5.0]), scale, zero_point, 0, 3)
        tensor([-1.,  0.,  1.,  2.])
    """
    return _FakeQuantize.apply(x, scale, zero_point, quant_min, quant_max, keep)


class _FakeQuantize(torch.autograd.Function):
    # This class works in place and avoids mixing booleans with floats. Both are much faster on CPU.

    @staticmethod
    def forward(  # type: ignore[override]
        ctx: Any,
        x: Tensor,
        scale: Tensor,
        zero_point: Tensor,
        quant_min: int,
        quant_max: int,
        keep: Tensor | None,
    ) -> Tensor:
        x_hat = torch.empty_like(x)
        inside = None
        if not x.is_cpu and keep is None and any(ctx.needs_input_grad):
            # On a GPU, saving the mask takes fewer kernel launches than recomputing the codes.
            code = (x / scale).round_().add_(zero_point)
            torch.clamp(code, quant_min, quant_max, out=x_hat)
            inside = x_hat == code
            x_hat.sub_(zero_point).mul_(scale)
        else:
            for x_part, x_hat_part, keep_part in _chunks(scale, x, x_hat, keep):
                quantize_tensor(x_part, scale, zero_point, quant_min, quant_max, out=x_hat_part)
                x_hat_part.sub_(zero_point).mul_(scale)
                if keep_part is not None:
                    # Equals torch.where, since lerp is exact at weights 0 and 1.
                    torch.lerp(x_part, x_hat_part, keep_part.to(x_part.dtype), out=x_hat_part)
        ctx.save_for_backward(x, scale, zero_point, x_hat, keep, inside)
        ctx.bounds = (quant_min, quant_max)
        return x_hat

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:  # type: ignore[override]
        x, scale, zero_point, x_hat, keep, inside = ctx.saved_tensors
        quant_min, quant_max = ctx.bounds
        grad_x = torch.empty_like(x)
        error_sums, outside_sums = [], []
        parts = _chunks(scale, x, x_hat, grad, grad_x, keep)
        for x_part, x_hat_part, grad_part, grad_x_part, keep_part in parts:
            # grad_x equals grad where quant_min <= code <= quant_max, and zero elsewhere.
            code = None
            if inside is not None:
                torch.mul(grad_part, inside, out=grad_x_part)
            else:
                code = (x_part / scale).round_().add_(zero_point)
                if keep_part is not None:
                    code.mul_(keep_part.to(code.dtype))  # code 0 is in range: the gradient passes
                # Widen the bounds by half a step: hardtanh blocks the gradient at its bounds.
                torch.ops.aten.hardtanh_backward(
                    grad_part, code, quant_min - 0.5, quant_max + 0.5, grad_input=grad_x_part
                )
            if ctx.needs_input_grad[1] or ctx.needs_input_grad[2]:
                # Equals -grad outside the range, and zero inside.
                outside = torch.sub(grad_x_part, grad_part, out=code)
                # d x_hat / d scale, times scale: the rounding error inside the range, the clamped
                # code outside.
                error = (x_hat_part - x_part).mul_(grad_part).addcmul_(outside, x_part, value=-1)
                error_sums.append(_sum_like(error, scale))
                outside_sums.append(_sum_like(outside, zero_point))
        if not error_sums:
            return grad_x, None, None, None, None, None
        grad_scale = _total(error_sums) / scale
        # Inside the range d x_hat / d zero_point is 0: code and zero point move together.
        grad_zero_point = _total(outside_sums) * scale
        return grad_x, grad_scale, grad_zero_point, None, None, None


def with_gradient_of(values: Tensor, exact: Tensor) -> Tensor:
    """Return ``exact`` unchanged, but send the gradient to ``values``. The shapes must match."""
    return _WithGradientOf.apply(values, exact)


class _WithGradientOf(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, values: Tensor, exact: Tensor) -> Tensor:
        return exact.clone()

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, None]:  # type: ignore[override]
        return grad, None


def centred_codes(
    x: Tensor, scale: Tensor, zero_point: Tensor, quant_min: int, quant_max: int
) -> Tensor:
    """Return the integer codes minus the zero point. Multiply by ``scale`` to dequantize."""
    codes = torch.empty_like(x)
    for x_part, codes_part in _chunks(scale, x, codes):
        quantize_tensor(x_part, scale, zero_point, quant_min, quant_max, out=codes_part)
        codes_part.sub_(zero_point)
    return codes


def random_mask(like: Tensor, share: float) -> Tensor:
    """Return booleans in the shape and layout of ``like``, True with probability ``share``.

    The probability has steps of 1/65536. Each random 64-bit number yields four values, which is
    about ten times faster on CPU than ``bernoulli_``.
    """
    mask = torch.empty_like(like, dtype=torch.bool)
    if share >= 1.0:
        return mask.fill_(True)
    count = math.ceil(mask.numel() / 4)
    bits = torch.empty(count, dtype=torch.int64, device=like.device)
    # With None as the upper end, all 64 bits are random.
    bits.random_(-(2**63), None)
    # int16 is uniform over [-2^15, 2^15), and the threshold must itself be an int16.
    values = bits.view(torch.int16).as_strided(mask.shape, mask.stride())
    threshold = min(round(share * 2**16), 2**16 - 1) - 2**15
    return torch.lt(values, threshold, out=mask)


def _chunks(scale: Tensor, *tensors: Tensor | None) -> Iterable[tuple[Any, ...]]:
    """Split large tensors on CPU into chunks.

    A chunk stays in the cache between successive operations.
    """
    present_tensors = [tensor for tensor in tensors if tensor is not None]
    first = present_tensors[0]
    size = first.numel()
    dense = first.is_contiguous() or first.is_contiguous(memory_format=torch.channels_last)
    same_layout = all(tensor.stride() == first.stride() for tensor in present_tensors)
    if (
        first.device.type != "cpu"
        # Flat chunks lose the channel axis, which per-channel scales need.
        or scale.numel() > 1
        or size <= 8 * _CHUNK_SIZE
        or not (dense and same_layout)
    ):
        return [tensors]
    count = math.ceil(size / _CHUNK_SIZE)
    chunks: list[Sequence[Tensor | None]] = []
    for tensor in tensors:
        if tensor is None:
            chunks.append([None] * count)
        else:
            chunks.append(tensor.as_strided((size,), (1,)).split(_CHUNK_SIZE))
    return zip(*chunks, strict=True)


def _sum_like(x: Tensor, like: Tensor) -> Tensor:
    if like.numel() == 1:
        return x.sum().view_as(like)
    return x.sum_to_size(like.shape)


def _total(sums: list[Tensor]) -> Tensor:
    """Add the per-chunk sums. With a single chunk, as on a GPU, no kernel is launched."""
    return sums[0] if len(sums) == 1 else torch.stack(sums).sum(0)


# ---- AdaRound's regularizer ----------------------------------------------------------------------


def rounding_regularizer(v: Tensor, beta: float) -> Tensor:
    """Return AdaRound's regularizer Σ 1 - |2 h(V) - 1|^β. It is 0 if every h(V) is 0 or 1."""
    return _RoundingRegularizer.apply(v, beta)


class _RoundingRegularizer(torch.autograd.Function):
    # The power is computed only once. This halves autograd's work in blocks with many weights and
    # few pixels.

    @staticmethod
    def forward(ctx: Any, v: Tensor, beta: float) -> Tensor:  # type: ignore[override]
        sigmoid = torch.sigmoid(v)
        stretched = (sigmoid * (ZETA - GAMMA)).add_(GAMMA)
        signed = stretched.clamp(0.0, 1.0).mul_(2.0).sub_(1.0)  # 2 h(V) - 1
        size = signed.abs()
        power = size.pow(beta)
        # d(-|u|^β)/dV for u = 2 h(V) - 1: power / size is |u|^(β-1), du/dh is 2, and the two
        # backward ops add the slopes of the clamp and of the sigmoid.
        slope = power / size.clamp_(min=1e-12)
        slope.mul_(signed.sign_()).mul_(-2.0 * beta * (ZETA - GAMMA))
        slope = torch.ops.aten.sigmoid_backward(slope, sigmoid)
        slope = torch.ops.aten.hardtanh_backward(slope, stretched, 0.0, 1.0)
        ctx.save_for_backward(slope)
        return power.numel() - power.sum()

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, None]:  # type: ignore[override]
        return ctx.saved_tensors[0] * grad, None
