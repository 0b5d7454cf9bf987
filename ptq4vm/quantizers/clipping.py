"""The values that a layer's activation grids can represent, and counts of those beyond."""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial

from torch import Tensor, nn

from ptq4vm.quantizers.fake_quantize import LearnedScaleFakeQuantize
from ptq4vm.quantizers.layers import QuantizedLayer

Range = tuple[Tensor, Tensor]
"""Lowest and highest value. Both broadcast against the activation."""


def grid_range(grid: LearnedScaleFakeQuantize) -> Range:
    """Return the range in which a grid only rounds: up to half a step beyond its last codes."""
    low = (grid.spec.quant_min - 0.5 - grid.zero_point) * grid.scale
    high = (grid.spec.quant_max + 0.5 - grid.zero_point) * grid.scale
    return low, high


def input_range(layer: QuantizedLayer) -> Range | None:
    """Return the range of a layer's input, before its shift and scale; None without a grid."""
    if layer.input_quantizer is None:
        return None
    low, high = grid_range(layer.input_quantizer)
    if layer.input_scale is None or layer.input_shift is None:
        return low, high
    scale, shift = layer.input_scale, layer.input_shift
    return low * scale + shift, high * scale + shift


@dataclass
class ClipCount:
    """Numbers of the values that a layer's grids have seen and clipped."""

    values: int = 0
    clipped: Tensor | int = 0
    """It stays on the device until :attr:`share` reads it."""

    @property
    def share(self) -> float:
        """Fraction of the values that were clipped; 0 if the layer hasn't run."""
        return float(self.clipped) / max(self.values, 1)


@contextmanager
def counting_clipped(layers: Mapping[str, QuantizedLayer]) -> Iterator[dict[str, ClipCount]]:
    """Count the activations that calibrated layers clip inside the context, by layer name."""
    counts = {name: ClipCount() for name in layers}
    with ExitStack() as hooks:
        for name, layer in layers.items():
            ranges: dict[nn.Module, Range] = {}
            if (ends := input_range(layer)) is not None:
                ranges[layer] = ends
            if layer.output_quantizer is not None:
                ranges[layer.output_quantizer] = grid_range(layer.output_quantizer)
            for module, ends in ranges.items():
                count = partial(_count_, counts[name], ends)
                hooks.enter_context(module.register_forward_pre_hook(count))
        yield counts


def _count_(count: ClipCount, ends: Range, module: nn.Module, inputs: tuple[Tensor]) -> None:
    x = inputs[0]
    count.values += x.numel()
    count.clipped = count.clipped + (x.clamp(*ends) != x).count_nonzero()
