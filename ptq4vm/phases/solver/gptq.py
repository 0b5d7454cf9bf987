"""GPTQ and ridge regression for one layer, from the second moments of its samples."""

from collections.abc import Callable, Iterable
from typing import NamedTuple

import torch
from torch import Tensor

from ptq4vm.quantizers.weights import WeightGrid
from ptq4vm.utils.threads import one_thread

RoundWeight = Callable[[Tensor, Tensor, WeightGrid], Tensor]
"""A function with the arguments and the result of :func:`gptq_round`."""
_BLOCK_SIZE = 32
"""GPTQ block size: one matrix product applies all previous errors to this many columns."""
_WHOLE_GRAM, _FLOAT32_CONDITION = 400, 2e5
_SCALE_FACTORS = (0.8, 1.2)
"""Search range for weight scales, relative to the best scale for round-to-nearest."""


class Moments(NamedTuple):
    """Second moments of a layer's inputs x and output errors e, summed over samples per group.

    The sums are centered, because raw sums would lose a small variance in float32.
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
    """Return xᵀx, using its symmetry to save almost half of the work for wide inputs."""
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
        fraction = part.samples / samples
        step_x, step_e = part.mean_x - total.mean_x, part.mean_e - total.mean_e
        weighted = step_x.mT * (total.samples * fraction)
        total = Moments(
            samples,
            mean_x=total.mean_x + fraction * step_x,
            mean_e=total.mean_e + fraction * step_e,
            hessian=(total.hessian + part.hessian).addcmul_(weighted, step_x),
            xe=(total.xe + part.xe).addcmul_(weighted, step_e),
        )
    return total


def damped(hessian: Tensor, damping: float) -> Tensor:
    """Add ``damping`` times the mean diagonal to the Hessian's diagonal, or 1 if the mean is 0.

    The result is float64, unless the damping keeps the condition number low enough for float32.
    """
    is_well_conditioned = hessian.shape[1] <= _FLOAT32_CONDITION * damping
    hessian = hessian.to(torch.float32 if is_well_conditioned else torch.float64, copy=True)
    variances = hessian.diagonal(dim1=1, dim2=2)
    mean = variances.mean(1, keepdim=True)
    variances += torch.where(mean > 0, damping * mean, 1.0)
    return hessian


def fit_correction(moments: Moments, damping: float) -> Tensor:
    """Return the weight correction from ridge regression, (groups, outputs, inputs)."""
    factor = torch.linalg.cholesky(damped(moments.hessian, damping))
    return torch.cholesky_solve(moments.xe.to(factor), factor).mT.float()


def gptq_round(weight: Tensor, hessian: Tensor, grid: WeightGrid) -> Tensor:
    """GPTQ: round the weights column by column. The remaining columns compensate for the error.

    This is the inverse-free form (LDLQ, arXiv 2307.13304) of GPTQ (arXiv 2210.17323). Inputs with
    the highest variance are rounded first (act-order).

    Args:
        weight: (groups, outputs, inputs).
        hessian: positive definite moments of the inputs, (groups, inputs, inputs).
        grid: qparams with a scale and a zero point for each output.

    Returns:
        The integer weights, shaped like ``weight``.
    """
    groups, _, inputs = weight.shape
    exact = weight / grid.scale.view(groups, -1, 1) + grid.zero_point.view(groups, -1, 1)
    order = hessian.diagonal(dim1=1, dim2=2).sum(0).argsort()
    factor = torch.linalg.cholesky(hessian.index_select(1, order).index_select(2, order))
    feedback = (factor / factor.diagonal(dim1=1, dim2=2)[:, None]).float().mT.contiguous()
    exact = exact.mT[:, order].contiguous()  # (groups, inputs, outputs)
    errors = torch.zeros_like(exact)
    with one_thread():  # waking other threads takes longer than the operations on a column
        for stop in range(inputs, 0, -_BLOCK_SIZE):
            start = max(0, stop - _BLOCK_SIZE)
            wanted = exact[:, start:stop] + feedback[:, start:stop, stop:] @ errors[:, stop:]
            # Views are made for all columns at once: indexing takes as long as the arithmetic.
            columns = zip(
                wanted[:, :, None].unbind(1),
                exact[:, start:stop, None].unbind(1),
                errors[:, start:stop, None].unbind(1),
                feedback[:, start:stop, start:stop, None].unbind(2),
                strict=True,
            )
            for target, weights, error, share in reversed(list(columns)):
                codes = target.round().clamp_(grid.quant_min, grid.quant_max)
                torch.sub(weights, codes, out=error)
                wanted.addcmul_(share, error)
    return (exact - errors).round()[:, order.argsort()].mT


def search_scales(
    weight: Tensor,
    hessian: Tensor,
    grid: WeightGrid,
    count: int,
    round_weight: RoundWeight = gptq_round,
) -> Tensor:
    """Return the best of ``count`` nearby scales per output channel, shaped like ``grid.scale``.

    With few inputs, the error after :func:`gptq_round` is largely a matter of luck.
    """
    groups, outputs, _ = weight.shape
    factors = torch.linspace(*_SCALE_FACTORS, count, device=weight.device)
    # Outputs are rounded independently, so stack all candidates as the outputs of one layer.
    scales = (factors[:, None] * grid.scale.view(groups, 1, outputs)).view(groups, -1, 1)
    zero_points = grid.zero_point.view(groups, outputs, 1).repeat(1, count, 1)
    weights = weight.repeat(1, count, 1)
    codes = round_weight(weights, hessian, grid._replace(scale=scales, zero_point=zero_points))
    change = (codes - zero_points) * scales - weights
    errors = (change @ hessian.float() * change).sum(2).view(groups, count, outputs)
    return factors[errors.argmin(1)].view_as(grid.scale) * grid.scale
