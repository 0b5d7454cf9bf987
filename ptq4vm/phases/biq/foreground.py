"""Bias correction of RVM's foreground, on the pixels where it is seen.

Inside a person, the features of the last layer hardly vary. Their rounding errors don't average
out, and tint the whole foreground. The solver's bias correction misses that: it also averages over
the background.
"""

import torch

from ptq4vm.calibration.activation_cache import ActivationCache
from ptq4vm.graph import quantized_layers
from ptq4vm.models.base import Block, MattingModel
from ptq4vm.models.rvm import RobustVideoMatting
from ptq4vm.utils import distributed

_BLOCK = "project_mat"
"""The block whose outputs are the foreground's residual and alpha."""
_LAYER = f"{_BLOCK}.conv"


def has_quantized_foreground(network: MattingModel) -> bool:
    """Return whether this is RVM, and a quantized layer writes its foreground."""
    return isinstance(network, RobustVideoMatting) and _LAYER in quantized_layers(network)


@torch.no_grad()
def center_foreground_(cache: ActivationCache, block: Block) -> None:
    """Subtract each color's mean error, weighted by alpha, from its bias; a collective call.

    Args:
        cache: activation cache, advanced to the block.
        block: a finished block. Only the block that writes the foreground is changed.
    """
    network = cache.networks["quantized"]
    if block.name != _BLOCK or not has_quantized_foreground(network):
        return
    errors = torch.zeros(3, device=cache.store.device)
    weight = torch.zeros((), device=cache.store.device)
    for number in range(cache.counts["float"]):
        sequence = slice(number, number + 1)
        inputs = cache.inputs(block, "quantized", sequence)
        residual, _ = cache.run(block, "quantized", inputs, sequence)
        float_residual, float_alpha = cache.targets(block, sequence)
        alpha = float_alpha.clamp(0, 1)
        errors += ((residual - float_residual) * alpha).sum((0, 1, 3, 4))
        weight += alpha.sum()
    sums = torch.stack(distributed.gather(torch.cat([errors, weight[None]]).cpu())).sum(0)
    bias = quantized_layers(network)[_LAYER].bias
    bias[:3] -= (sums[:3] / sums[3].clamp(min=1)).to(bias.device)
