"""Averaging of gradients and logged losses across ranks.

DDP's own all-reduce waits for every trainable parameter, but a phase learns only a few at a time.
"""

from collections import defaultdict

import torch
from lightning.pytorch.strategies import Strategy
from torch import Tensor

from ptq4vm.utils import distributed


def average_gradients_(optimizer: torch.optim.Optimizer, strategy: Strategy) -> None:
    """Replace the gradients by their means over all ranks; a collective call.

    Ranks may have different loss terms, so a parameter may have a gradient on only some of them.
    The other ranks contribute zeros.
    """
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    has_gradient = [int(parameter.grad is not None) for parameter in parameters]
    counts = torch.tensor(has_gradient, device=strategy.root_device)
    torch.distributed.all_reduce(counts)  # strategy.reduce would add a barrier
    gradients = []
    for parameter, count in zip(parameters, counts.tolist(), strict=True):
        if count > 0:
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            gradients.append(parameter.grad)
    if not gradients:
        return
    joined = torch.cat([grad.flatten() for grad in gradients])
    torch.distributed.all_reduce(joined)
    joined /= distributed.world_size()
    parts = joined.split([grad.numel() for grad in gradients])
    means = [part.view_as(grad) for grad, part in zip(gradients, parts, strict=True)]
    torch._foreach_copy_(gradients, means)


def mean_over_ranks(values: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return each scalar's mean over the ranks that have its name, for logging; a collective call.

    Lightning's ``sync_dist`` would need the same names in the same order on all ranks.
    """
    joined = torch.stack(list(values.values())).detach()
    if distributed.world_size() == 1:
        return dict(zip(values, joined, strict=True))
    by_name = defaultdict(list)
    for of_rank in distributed.gather(dict(zip(values, joined.tolist(), strict=True))):
        for name, value in of_rank.items():
            by_name[name].append(value)
    return {name: torch.tensor(numbers).mean() for name, numbers in by_name.items()}
