"""Convolutions with hand-written backward passes, for speed on CPUs, as in ``fast.py``."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from ptq4vm.types import in_image_format


class ConvGeometry(NamedTuple):
    """Geometry of a 2D convolution; pairs are (vertical, horizontal)."""

    stride: tuple[int, int]
    padding: tuple[int, int]
    dilation: tuple[int, int]
    groups: int


def conv2d(x: Tensor, weight: Tensor, bias: Tensor | None, geometry: ConvGeometry) -> Tensor:
    """Compute ``F.conv2d``, with a faster input gradient for dilated depthwise kernels.

    On CPU that gradient is 4 to 6 times as fast as torch's.

    Args:
        x: (B, C_in, h, w).
        weight: (C_out, C_in / groups, kh, kw).
        bias: (C_out,) or None.
        geometry: Stride, padding, dilation and groups.
    """
    weight = _for_device(weight)
    if len(weight) == 1 and weight.requires_grad:
        # With one output channel, the strides of a computed kernel fit no memory format, and
        # torch's backward pass on small maps fails.
        weight = weight.contiguous()
    if _is_dilated_depthwise(weight, geometry) and torch.is_grad_enabled():
        return _DepthwiseConv2d.apply(x, weight, bias, geometry)
    return F.conv2d(x, weight, bias, *geometry)


def pad_and_shift(x: Tensor, shift: Tensor, padding: Sequence[int]) -> Tensor:
    """Zero-pad the input, then subtract a shift. The padding becomes ``-shift``.

    Args:
        x: (B, C, h, w).
        shift: (C, 1, 1).
        padding: Padding as (left, right, top, bottom).
    """
    # Skip F.pad if there is no padding: it would still copy x and appear in the exported model.
    return (F.pad(x, padding) if any(padding) else x) - shift


def affine_conv2d(
    x: Tensor,
    weight: Tensor,
    bias: Tensor,
    log_scale: Tensor,
    shift: Tensor,
    geometry: ConvGeometry,
    *,
    scale_bias: bool = False,
) -> Tensor:
    """Compute γ (W ∗ x) + b + β with γ = exp(log_scale) and β = shift, for frozen W and b.

    γ is multiplied into the weight. The gradient of log γ is computed from the output, Σ ∂L/∂y (y -
    b - β), which avoids the weight gradient, about a third of the cost of training a convolution.

    Args:
        x: (B, C_in, h, w).
        weight: (C_out, C_in / groups, kh, kw).
        bias: (C_out,).
        log_scale: (C_out,), or (1,) for all channels.
        shift: Same shape as ``log_scale``.
        geometry: Stride, padding, dilation and groups.
        scale_bias: Compute γ (W ∗ x + b) + β instead.
    """
    weight = _for_device(weight)
    return _AffineConv2d.apply(x, weight, bias, log_scale, shift, geometry, scale_bias)


def _for_device(weight: Tensor) -> Tensor:
    """Convert a kernel, which is stored in the CPU's memory format."""
    return in_image_format(weight) if weight.is_cuda else weight


class _DepthwiseConv2d(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, x: Tensor, weight: Tensor, bias: Tensor, geometry: ConvGeometry
    ) -> Tensor:  # type: ignore[override]
        ctx.save_for_backward(x, weight)
        ctx.geometry = geometry
        return F.conv2d(x, weight, bias, *geometry)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:  # type: ignore[override]
        x, weight = ctx.saved_tensors
        need_x, need_weight, need_bias, _ = ctx.needs_input_grad
        grad_x, grad_weight = _gradients(grad, x, weight, ctx.geometry, need_x, need_weight)
        grad_bias = grad.sum((0, 2, 3)) if need_bias else None
        return grad_x, grad_weight, grad_bias, None


class _AffineConv2d(torch.autograd.Function):
    @staticmethod
    def forward(  # type: ignore[override]
        ctx: Any,
        x: Tensor,
        weight: Tensor,
        bias: Tensor,
        log_scale: Tensor,
        shift: Tensor,
        geometry: ConvGeometry,
        scale_bias: bool,
    ) -> Tensor:
        # exp keeps γ positive, so that a weight's scale can absorb it.
        scale = log_scale.exp()
        weight = weight * scale.reshape(-1, 1, 1, 1)
        # The part of the output that γ doesn't scale.
        if scale_bias:
            unscaled = shift.expand_as(bias)
            total_bias = unscaled + bias * scale
        else:
            unscaled = total_bias = bias + shift
        y = F.conv2d(x, weight, total_bias, *geometry)
        ctx.save_for_backward(x, weight, unscaled, y)
        ctx.geometry = geometry
        ctx.count = log_scale.numel()
        return y

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:  # type: ignore[override]
        x, weight, unscaled, y = ctx.saved_tensors
        need_x = ctx.needs_input_grad[0]
        grad_x, _ = _gradients(grad, x, weight, ctx.geometry, need_x, need_weight=False)
        grad_shift = grad.sum((0, 2, 3))
        # d y / d log γ equals y minus its unscaled part.
        grad_scale = (grad * y).sum((0, 2, 3)) - unscaled * grad_shift
        if ctx.count == 1:
            grad_scale = grad_scale.sum()[None]
            grad_shift = grad_shift.sum()[None]
        return grad_x, None, None, grad_scale, grad_shift, None, None


def _is_dilated_depthwise(weight: Tensor, geometry: ConvGeometry) -> bool:
    return (
        geometry.groups == len(weight) > 1
        and weight.shape[1] == 1
        and geometry.stride == (1, 1)
        and max(geometry.dilation) > 1
    )


def _gradients(
    grad: Tensor, x: Tensor, weight: Tensor, geometry: ConvGeometry, need_x: bool, need_weight: bool
) -> tuple[Tensor | None, Tensor | None]:
    """Return the gradients of input and weight; None if not needed."""
    stride, padding, dilation, groups = geometry
    # The input gradient is a full correlation, cropped by the padding of the forward pass.
    margins = [d * (k - 1) - p for d, k, p in zip(dilation, weight.shape[2:], padding, strict=True)]
    # A forward convolution with the flipped kernel gives the input gradient. It uses oneDNN,
    # whereas torch's backward pass doesn't for dilated depthwise kernels.
    flips_kernel = need_x and _is_dilated_depthwise(weight, geometry) and min(margins) >= 0
    grad_x = grad_weight = None
    computed = (need_x and not flips_kernel, need_weight, False)
    if any(computed):
        grad_x, grad_weight, _ = torch.ops.aten.convolution_backward(
            grad,
            x,
            weight,
            bias_sizes=None,
            stride=stride,
            padding=padding,
            dilation=dilation,
            transposed=False,
            output_padding=(0, 0),
            groups=groups,
            output_mask=computed,
        )
    if flips_kernel:
        flipped = weight.flip(2, 3)
        grad_x = F.conv2d(grad, flipped, padding=margins, dilation=dilation, groups=groups)
    return grad_x, grad_weight
