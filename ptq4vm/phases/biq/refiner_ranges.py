"""Activation ranges of RVM's refiner. The export uses them to quantize the refiner."""

from collections.abc import Iterable
from contextlib import ExitStack
from itertools import islice

import torch
from torch import Tensor, nn

from ptq4vm.models.base import MattingModel
from ptq4vm.models.rvm import RobustVideoMatting
from ptq4vm.models.rvm_layers import DeepGuidedFilter
from ptq4vm.utils import distributed

_SEQUENCES = 24
"""Number of sequences across all ranks. The ranges are measured on the first frame of each."""
_HEADROOM = 1.25
"""Headroom factor: HD frames downscaled without antialiasing are sharper than calibration data."""


@torch.no_grad()
def measure_refiner(network: MattingModel, frames: Iterable[Tensor]) -> list[list[float]] | None:
    """Return the range of each input channel of the refiner's layers; a collective call.

    Args:
        network: float network.
        frames: this process's frames, (3, H, W) each; only the first few are used.

    Returns:
        For each layer, the per-channel absolute maxima including headroom. None unless the network
        is RVM with its learned refiner.
    """
    # Only RVM is supported, because this function and the export rely on its activation names.
    refiner = network.refiner if isinstance(network, RobustVideoMatting) else None
    if not isinstance(refiner, DeepGuidedFilter):
        return None
    layers = [layer for layer in refiner.conv if isinstance(layer, nn.Conv2d)]
    seen: dict[nn.Module, list[Tensor]] = {layer: [] for layer in layers}

    def observe(layer: nn.Module, inputs: tuple[Tensor]) -> None:
        seen[layer].append(inputs[0].abs().amax((0, 2, 3)))

    with ExitStack() as hooks:
        for layer in layers:
            hooks.enter_context(layer.register_forward_pre_hook(observe))
        for frame in islice(frames, max(1, _SEQUENCES // distributed.world_size())):
            src = frame[None].to(network.runs_on)
            values, _ = network.forward_values(src, network.initial_state(src))
            # The network skips the refiner at ratio 1, so call it here. Its layers always run at
            # the low resolution, whatever the frame size.
            if network.downsample_ratio == 1:
                refiner(src, src, values["residual"], values["pha_unclamped"], values["hidden0"])
    ranges = []
    for layer in layers:
        of_processes = distributed.gather(torch.stack(seen[layer]))
        ranges.append((torch.cat(of_processes).amax(0) * _HEADROOM).tolist())
    return ranges
