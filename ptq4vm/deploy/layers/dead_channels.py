"""Removal of unused encoder channels from the exported copy of RVM."""

from typing import Any

import torch
from torch import Tensor, nn

from ptq4vm.deploy.layers.qdq import IntegerLayer
from ptq4vm.models.dead_channels import active_channels, expanding_blocks, keep_channels_
from ptq4vm.models.rvm_layers import MobileNetFeatures
from ptq4vm.quantizers.saturation import LARGEST_PAIR

_VECTOR = 8


def drop_dead_channels_(network: nn.Module, multiple: int = _VECTOR) -> None:
    """Remove idle channels from blocks that are all float or all integer; mattes stay the same.

    Integer blocks keep a ``multiple`` of channels.
    """
    backbone = getattr(network, "backbone", None)
    if not isinstance(backbone, MobileNetFeatures):
        return
    for block in expanding_blocks(backbone):
        layers = [module for module in block.modules() if isinstance(module, IntegerLayer)]
        if not layers:
            keep_channels_(block, active_channels(block))
        elif not any(isinstance(module, nn.Conv2d) for module in block.modules()):
            expansion, depthwise, *gates, projection = layers
            readers = [*gates[:1], projection]
            codes = torch.cat([reader.codes.flatten(1) for reader in readers])
            chosen = _choose_channels(codes, multiple)
            # If idle channels run out, copies of the first one fill up, and nothing reads them.
            kept = chosen + [0] * (-len(chosen) % multiple)
            for layer in (expansion, depthwise, *gates[1:]):
                _keep_outputs_(layer, kept)
            for layer in (depthwise, *readers):
                _keep_inputs_(layer, kept)
            for reader in readers:
                reader.codes[:, len(chosen) :] = 0


def _choose_channels(codes: Tensor, multiple: int = _VECTOR) -> list[int]:
    """Choose the channels to keep from the integer weights that read them, (outputs, channels).

    Without VNNI, neighbours are added in 16 bits. So pairs stay together, and a channel whose
    neighbour is idle gets a new one only if their sums fit.
    """
    is_read = codes.bool().any(0).tolist()
    pairs = [[first, first + 1] for first in range(0, len(is_read), 2)]
    kept = [pair for pair in pairs if all(is_read[channel] for channel in pair)]
    idle = [channel for channel, read in enumerate(is_read) if not read]
    singles = [channel for channel, read in enumerate(is_read) if read and not is_read[channel ^ 1]]
    while singles:
        channel = singles.pop()
        sums = (codes[:, singles].int() + codes[:, channel, None]).abs()
        fitting = (sums <= LARGEST_PAIR).all(0).nonzero()
        kept.append([channel, singles.pop(int(fitting[0])) if len(fitting) else idle.pop()])
    channels = [channel for pair in kept for channel in pair]
    return channels + idle[: -len(channels) % multiple if channels else multiple]


def _keep_outputs_(layer: Any, channels: list[int]) -> None:
    _select_(layer, ("codes", "weight_scale", "weight_zero_point", "bias", "bias_scale"), channels)
    _select_(layer, ("output_scale",), channels)


def _keep_inputs_(layer: Any, channels: list[int]) -> None:
    if layer.geometry.groups == 1:
        layer.codes = layer.codes[:, channels]
    else:
        layer.geometry = layer.geometry._replace(groups=len(channels))
    _select_(layer, ("input_shift", "input_gain"), channels)
    if layer.input_grid is not None and layer.input_grid.scale.dim() > 0:
        _select_(layer.input_grid, ("scale", "zero_point"), channels)


def _select_(module: nn.Module, names: tuple[str, ...], channels: list[int]) -> None:
    for name in names:
        if getattr(module, name) is not None:
            setattr(module, name, getattr(module, name)[channels])
