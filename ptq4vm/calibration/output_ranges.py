"""Ranges of the layers' output channels. Exports need them for runtimes with integer outputs."""

from collections import defaultdict
from collections.abc import Iterable
from contextlib import ExitStack
from functools import partial
from itertools import islice

import torch
from torch import Tensor

from ptq4vm.graph import quantized_layers
from ptq4vm.models.base import MattingModel, OutputRanges
from ptq4vm.quantizers import QuantizedLayer, cached_weights
from ptq4vm.utils import distributed

_SEQUENCES = 24
"""Number of sequences across all ranks."""
_FRAMES = 2
"""Frames of each sequence: one without a recurrent state, and one with it."""


@torch.no_grad()
def measure_outputs(network: MattingModel, clips: Iterable[Tensor]) -> OutputRanges | None:
    """Return the lowest and highest value of each layer's output channels; a collective call.

    Args:
        network: quantized network whose layers are all calibrated.
        clips: this process's clips, (T, 3, H, W) each; only the first few are used.

    Returns:
        The ranges, in the order in which the layers run. None if no export could use them: outputs
        are quantized already, or activations have fewer than 8 bits.
    """
    layers = quantized_layers(network)
    has_fewer_bits = any(layer.activation_spec.bits < 8 for layer in layers.values())
    if network.qconfig.placement != "deploy" or has_fewer_bits:
        return None
    seen: dict[str, list[Tensor]] = defaultdict(list)

    def observe(name: str, layer: QuantizedLayer, inputs: tuple[Tensor], output: Tensor) -> None:
        values = layer.as_map(output)
        seen[name] += [values.amin((0, 2, 3)), values.amax((0, 2, 3))]

    with network.evaluating(), cached_weights(layers.values()), ExitStack() as hooks:
        for name, layer in layers.items():
            hooks.enter_context(layer.register_forward_hook(partial(observe, name)))
        for clip in islice(clips, max(1, _SEQUENCES // distributed.world_size())):
            network.unroll(clip[None, :_FRAMES].to(network.runs_on))
    extremes = {name: torch.stack(values) for name, values in seen.items()}
    of_processes = distributed.gather(extremes)
    ranges = {}
    for name in seen:
        lowest, highest = torch.cat([each[name] for each in of_processes]).aminmax(dim=0)
        ranges[name] = [_rounded(lowest), _rounded(highest)]
    return ranges


def _rounded(values: Tensor) -> list[float]:
    """Keep three digits, since the ranges are stored as text."""
    return [float(f"{value:.3g}") for value in values.tolist()]
