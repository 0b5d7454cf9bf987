"""Removal of constants that are too small to matter.

Weight decay leaves them in unused channels. They, or their products, are subnormal numbers, on
which many CPUs take a hundred times as long.
"""

import torch
from torch import nn

_NEGLIGIBLE = 1e-15
"""The product of two larger numbers is far from subnormal."""
_SUBNORMAL = torch.finfo(torch.float32).tiny
_FACTORS_AND_TERMS = ("weight", "bias", "running_mean", "input_shift")
"""Other small constants, such as an epsilon or the scale of a grid, may be divisors."""


def zero_tiny_values_(network: nn.Module) -> None:
    """Set negligible weights and biases, and other subnormal constants, to 0."""
    for name, tensor in (*network.named_parameters(), *network.named_buffers()):
        key = name.rpartition(".")[2]
        if not tensor.is_floating_point() or key.endswith("scale"):
            continue
        limit = _NEGLIGIBLE if key in _FACTORS_AND_TERMS else _SUBNORMAL
        is_tiny = (tensor != 0) & (tensor.abs() < limit)
        if is_tiny.any():
            tensor.data = tensor.data.masked_fill(is_tiny, 0)
