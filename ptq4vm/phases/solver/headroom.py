"""Headroom in 8-bit activation ranges, for scenes that calibration hasn't seen."""

import math
from collections.abc import Mapping, Sequence

import torch
from torch import nn

from ptq4vm.phases.solver.channel_stats import Channels, expected_errors, input_gains
from ptq4vm.quantizers import QuantizedLayer

HEADROOM_FACTORS = torch.logspace(0, 1, 17, base=2)
"""Candidate factors for widening a range, from 1 to 2."""


def quantizers_8bit(layers: Sequence[QuantizedLayer]) -> dict[nn.Module, QuantizedLayer]:
    """Map each activation quantizer with at least 8 bits to its layer.

    Quantizers with fewer bits benefit from clipping, so they get no headroom.
    """
    grids = {grid: layer for layer in layers for grid in layer.activation_quantizers}
    return {grid: layer for grid, layer in grids.items() if grid.spec.bits >= 8}


@torch.no_grad()
def widen_pooled_(layers: Sequence[QuantizedLayer], factor: float) -> None:
    """Widen the grids that see one value per channel and frame, in place.

    Other light moves a whole pooled vector, further than the few calibration frames suggest. Each
    clipped value then changes a whole map, as in squeeze-and-excitation.
    """
    for layer in layers:
        for grid in layer.activation_quantizers if layer.is_pooled else ():
            grid.log_scale.add_(math.log(factor))


def add_headroom_(layers: Sequence[QuantizedLayer], measured: Mapping[nn.Module, Channels]) -> None:
    """Widen the measured ranges in place, to minimize expected clipping plus rounding error."""
    for layer in layers:
        for grid in layer.activation_quantizers:
            if grid not in measured:
                continue
            channels = measured[grid]
            gains = torch.ones_like(channels.mean)
            if grid is layer.input_quantizer:
                gains = input_gains(layer.weight, len(gains))
            steps = HEADROOM_FACTORS[:, None] * grid.scale.flatten().cpu()
            zero_point = grid.zero_point.flatten().cpu()
            codes = torch.stack(
                [grid.spec.quant_max - zero_point, zero_point - grid.spec.quant_min]
            )
            errors = expected_errors(channels, steps[:, None] * codes, steps, gains)
            grid.log_scale.add_(float(HEADROOM_FACTORS[errors.argmin()].log()))
