"""Counts of multiplications per frame and operation, to report what stays in float."""

from collections import Counter
from functools import partial
from typing import Any

import torch
from torch.utils.flop_counter import FlopCounterMode, conv_flop_count, sdpa_flop_count

from ptq4vm.graph.convert import quantized_layers
from ptq4vm.graph.trace import example_frame, on_meta_device
from ptq4vm.models.base import MattingModel

_OPERATIONS = {
    "convolution": "convolutions",
    "_convolution": "convolutions",
    "deform_conv2d": "deformable convolutions",
    "mm": "linear layers",
    "addmm": "linear layers",
}
"""User-facing operator names. Other operators multiply two activations and count as attention."""


def float_multiplications(network: MattingModel, height: int, width: int) -> dict[str, float]:
    """Return the fraction of a frame's multiplications that run in float, by operation.

    Example:
        >>> from ptq4vm.graph import float_multiplications
        >>> from ptq4vm.models import create_model
        >>> float_multiplications(create_model("rvm_mobilenetv3"), 64, 64)
        {'convolutions': 1.0}
    """
    counts = on_meta_device(partial(_count, height, width), network)
    total = sum(counts["Global"].values())
    in_float = Counter(counts["Global"])
    for layer in quantized_layers(network):
        in_float.subtract(counts.get(f"{type(network).__name__}.{layer}", {}))
    shares: dict[str, float] = {}
    for operator, count in in_float.items():
        if count > 0:
            name = _OPERATIONS.get(operator.__name__, "attention")
            shares[name] = shares.get(name, 0.0) + count / total
    return shares


@torch.no_grad()
def _count(height: int, width: int, network: MattingModel) -> dict[str, dict[Any, int]]:
    """Return the FLOPs of one frame, by module and operator. The key ``Global`` has the totals.

    Module names are prefixed with the network's class name.
    """
    frame = example_frame(network, height, width)
    formulas: dict[Any, Any] = {
        torch.ops.aten._scaled_dot_product_flash_attention_for_cpu: _attention
    }
    # The operator is registered if the network uses it.
    if hasattr(torch.ops.torchvision, "deform_conv2d"):
        formulas[torch.ops.torchvision.deform_conv2d] = _deformable
    with FlopCounterMode(display=False, custom_mapping=formulas) as counter:
        network(frame[:, None])
    return counter.get_flop_counts()


def _deformable(
    x: torch.Size, weight: torch.Size, *_: Any, out_shape: torch.Size, **__: Any
) -> int:
    return conv_flop_count(list(x), list(weight), list(out_shape))


def _attention(query: torch.Size, key: torch.Size, value: torch.Size, *_: Any, **__: Any) -> int:
    return sdpa_flop_count(query, key, value)
