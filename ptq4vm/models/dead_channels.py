"""Channels of MobileNetV3 that have no effect, and their removal or reuse.

Weight decay has set the weights of many channels inside the encoder's blocks to zero: in the
published RVM, a quarter of those with the largest maps. A runtime computes them all the same.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

_EXPANDING = range(2, 16)
"""Feature layers that expand their channels, filter each, and project them back."""
_ZERO = 1e-4
"""A channel whose weights have a smaller norm is idle. RVM's are below 1e-5 or above 0.01."""
_VECTOR = 8
"""Number of channels in one CPU vector. Fewer channels take the same time."""


def expanding_blocks(backbone: nn.Module) -> list[nn.Sequential]:
    """Return the layers of each expanding block of a MobileNetV3 encoder."""
    layers: list[Any] = [backbone.get_submodule(f"features.{index}") for index in _EXPANDING]
    return [layer.block for layer in layers if hasattr(layer, "block")]


def active_channels(block: nn.Sequential) -> list[int]:
    """Return the expanded channels that the block reads, padded to a multiple of 8.

    BatchNorm must be folded.
    """
    norms = _read_norms(block)
    active = max(1, int((norms > _ZERO).sum()))
    count = min(len(norms), active + -active % _VECTOR)
    return sorted(norms.topk(count).indices.tolist())


def keep_channels_(block: nn.Sequential, channels: Sequence[int]) -> None:
    """Remove all other expanded channels from a block, in place."""
    expansion, depthwise, *gates, projection = _convolutions(block)
    squeeze, excite = gates[:1], gates[1:]  # only some blocks have them
    for convolution in (expansion, depthwise, *excite):
        _keep(convolution, channels)
        convolution.out_channels = len(channels)
    for convolution in (*squeeze, projection):
        convolution.weight = _selected(convolution.weight, channels, dim=1)
        convolution.in_channels = len(channels)
    depthwise.in_channels = depthwise.groups = len(channels)
    for norm in block[:2].modules():
        if isinstance(norm, nn.BatchNorm2d):
            _keep(norm, channels)
            norm.num_features = len(channels)


@torch.no_grad()
def fill_dead_channels_(block: Any, x: Tensor) -> None:
    """Copy the most rounding-sensitive channels into idle ones, in place. The output is kept.

    Retraining then gives the copies different grids, which together are finer.

    Args:
        block: layers of an expanding block, BatchNorm folded.
        x: sample of its input, (B, C, h, w).
    """
    expansion, depthwise, *gates, projection = _convolutions(block)
    expanded = block[0](x)
    # Rounding errors grow with the variance of what is rounded: before the filter, and after it.
    before = expanded.var((0, 2, 3)) * depthwise.weight.square().sum((1, 2, 3))
    after = block[1](expanded).var((0, 2, 3))
    errors = (before + after) * projection.weight.square().sum((0, 2, 3))
    errors = errors.cpu()  # read once, not for each channel
    for idle in (_read_norms(block) <= _ZERO).nonzero().flatten().tolist():
        copied = int(errors.argmax())
        for convolution in (expansion, depthwise, *gates[1:]):
            for parameter in convolution.parameters():
                parameter[idle] = parameter[copied]
        projection.weight[:, copied] /= 2
        projection.weight[:, idle] = projection.weight[:, copied]
        errors[copied] /= 4
        errors[idle] = errors[copied]


def _read_norms(block: nn.Module) -> Tensor:
    """Return the norm of the weights that read each expanded channel."""
    _, _, *gates, projection = _convolutions(block)
    readers = (*gates[:1], projection)
    return torch.cat([reader.weight.flatten(1) for reader in readers]).norm(dim=0)


def _convolutions(block: nn.Module) -> list[nn.Conv2d]:
    return [module for module in block.modules() if isinstance(module, nn.Conv2d)]


def _keep(layer: nn.Module, channels: Sequence[int]) -> None:
    """Keep these output channels in all tensors of a layer."""
    for name, tensor in layer.state_dict(keep_vars=True).items():
        if tensor.dim() > 0:
            setattr(layer, name, _selected(tensor, channels, dim=0))


def _selected(tensor: Tensor, channels: Sequence[int], dim: int) -> Any:
    values = tensor.detach().index_select(dim, torch.tensor(channels, device=tensor.device))
    if isinstance(tensor, nn.Parameter):
        return nn.Parameter(values, tensor.requires_grad)
    return values
