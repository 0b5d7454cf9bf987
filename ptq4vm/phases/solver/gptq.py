"""The weights of one layer in closed form, from second moments of its samples."""

from collections.abc import Iterable
from typing import NamedTuple

import torch
from torch import Tensor

from ptq4vm.quantizers.weights import WeightGrid

_AT_ONCE = 32
"""Inputs whose errors are passed on to all later ones by one matrix product."""
_WHOLE_GRAM, _FLOAT32_CONDITION = 400, 2e5
_SCALE_FACTORS = (0.8, 1.2)
"""Range of the scales that are searched, relative to the best one for rounding to nearest."""


class Moments(NamedTuple):
    """Sums over samples of a layer's inputs x and of its output errors e, for each group.

    They are taken around the means: raw sums would lose a small variance in float32.
    """

    samples: int
    mean_x: Tensor
    """(groups, 1, inputs)"""
    mean_e: Tensor
    """(groups, 1, outputs)"""
    hessian: Tensor
    """(groups, inputs, inputs)"""
    xe: Tensor
    """(groups, inputs, outputs)"""


def measure_moments(x: Tensor, e: Tensor) -> Moments:
    """Return the moments of inputs, (groups, samples, inputs), and errors, (..., outputs)."""
    mean_x, mean_e = x.mean(1, keepdim=True), e.mean(1, keepdim=True)
    x = x - mean_x
    return Moments(x.shape[1], mean_x, mean_e, _gram(x), x.mT @ (e - mean_e))


def _gram(x: Tensor) -> Tensor:
    """Return xᵀx. It is symmetric, so of many inputs little more than half is computed."""
    if x.shape[2] <= _WHOLE_GRAM:
        return x.mT @ x
    left, right = x.chunk(2, 2)
    corner = left.mT @ right
    rows = [torch.cat([_gram(left), corner], 2), torch.cat([corner.mT, _gram(right)], 2)]
    return torch.cat(rows, 1)


def add_moments(parts: Iterable[Moments]) -> Moments:
    """Return the moments of all samples, by the pairwise update of Chan, Golub and LeVeque."""
    parts = iter(parts)
    total = next(parts)
    for part in parts:
        samples = total.samples + part.samples
        share = part.samples / samples
        step_x, step_e = part.mean_x - total.mean_x, part.mean_e - total.mean_e
        weighted = step_x.mT * (total.samples * share)
        total = Moments(
            samples,
            mean_x=total.mean_x + share * step_x,
            mean_e=total.mean_e + share * step_e,
            hessian=(total.hessian + part.hessian).addcmul_(weighted, step_x),
            xe=(total.xe + part.xe).addcmul_(weighted, step_e),
        )
    return total


def damped(hessian: Tensor, damping: float) -> Tensor:
    """Add a share of the mean variance to each input's; 1 if all are constant.

    The result is in float64 unless the damping bounds its condition enough for float32.
    """
    is_tame = hessian.shape[1] <= _FLOAT32_CONDITION * damping
    hessian = hessian.to(torch.float32 if is_tame else torch.float64, copy=True)
    variances = hessian.diagonal(dim1=1, dim2=2)
    mean = variances.mean(1, keepdim=True)
    variances += torch.where(mean > 0, damping * mean, 1.0)
    return hessian


def fit_correction(moments: Moments, damping: float) -> Tensor:
    """Return the change of weights that best explains the errors, (groups, outputs, inputs)."""
    factor = torch.linalg.cholesky(damped(moments.hessian, damping))
    return torch.cholesky_solve(moments.xe.to(factor), factor).mT.float()


def search_scales(weight: Tensor, hessian: Tensor, grid: WeightGrid, count: int) -> Tensor:
    """Return the best of so many scales near the grid's for each output, shaped as the grid's.

    With few inputs, the error after :func:`gptq_round` is largely a matter of luck.
    """
    groups, outputs, _ = weight.shape
    factors = torch.linspace(*_SCALE_FACTORS, count, device=weight.device)
    # Outputs are rounded independently, so all candidates pass as outputs of one layer.
    scales = (factors[:, None] * grid.scale.view(groups, 1, outputs)).view(groups, -1, 1)
    zero_points = grid.zero_point.view(groups, outputs, 1).repeat(1, count, 1)
    weights = weight.repeat(1, count, 1)
    codes = gptq_round(weights, hessian, grid._replace(scale=scales, zero_point=zero_points))
    change = (codes - zero_points) * scales - weights
    errors = (change @ hessian.float() * change).sum(2).view(groups, count, outputs)
    return factors[errors.argmin(1)].view_as(grid.scale) * grid.scale


def gptq_round(weight: Tensor, hessian: Tensor, grid: WeightGrid) -> Tensor:
    """Round one input after the other, and let the later ones make up for each error.

    This is GPTQ (arXiv 2210.17323), in its form without an inverse (LDLQ, arXiv 2307.13304).
    Inputs of much variance come first.

    Args:
        weight: (groups, outputs, inputs).
        hessian: positive definite moments of the inputs, (groups, inputs, inputs).
        grid: with a scale and a zero point for each output.

    Returns:
        The codes, shaped as the weight.
    """
    groups, _, inputs = weight.shape
    exact = weight / grid.scale.view(groups, -1, 1) + grid.zero_point.view(groups, -1, 1)
    order = hessian.diagonal(dim1=1, dim2=2).sum(0).argsort()
    factor = torch.linalg.cholesky(hessian.index_select(1, order).index_select(2, order))
    feedback = (factor / factor.diagonal(dim1=1, dim2=2)[:, None]).float().mT.contiguous()
    exact = exact.mT[:, order].contiguous()  # (groups, inputs, outputs)
    errors = torch.zeros_like(exact)
    for stop in range(inputs, 0, -_AT_ONCE):
        start = max(0, stop - _AT_ONCE)
        wanted = exact[:, start:stop] + feedback[:, start:stop, stop:] @ errors[:, stop:]
        for i in reversed(range(start, stop)):
            codes = wanted[:, i - start].round().clamp_(grid.quant_min, grid.quant_max)
            errors[:, i] = exact[:, i] - codes
            wanted.addcmul_(feedback[:, start:stop, i, None], errors[:, None, i])
    return (exact - errors).round()[:, order.argsort()].mT
