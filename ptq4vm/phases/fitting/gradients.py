"""Averaging of gradients and logged losses across ranks.

DDP's own all-reduce waits for every trainable parameter, but a phase learns only a few at a time.
"""

import torch
from lightning.pytorch.strategies import Strategy
from torch import Tensor

from ptq4vm.utils import distributed


def average_gradients_(optimizer: torch.optim.Optimizer, strategy: Strategy) -> None:
    """Replace each existing gradient by its mean over all ranks, with a single all-reduce."""
    gradients = []
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if parameter.grad is not None:
                gradients.append(parameter.grad)
    if not gradients:
        return
    joined = torch.cat([grad.flatten() for grad in gradients])
    mean = strategy.reduce(joined, reduce_op="mean")
    parts = mean.split([grad.numel() for grad in gradients])  # type: ignore[union-attr]
    means = [part.view_as(grad) for grad, part in zip(gradients, parts, strict=True)]
    torch._foreach_copy_(gradients, means)


def mean_over_ranks(values: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return the means of scalars for logging. ``sync_dist`` would take an all-reduce for each."""
    joined = torch.stack(list(values.values())).detach()
    ranks = distributed.world_size()
    if ranks > 1:
        torch.distributed.all_reduce(joined)  # strategy.reduce would add a barrier
        joined = joined / ranks
    return dict(zip(values, joined, strict=True))
