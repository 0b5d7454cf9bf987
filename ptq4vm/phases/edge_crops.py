"""Crops of a sequence's feature maps, most of them on the edge of its matte."""

import math
from collections.abc import Mapping

import torch
from torch import Generator, Tensor

_STRIDE = 16
"""Stride of the coarsest feature map in frame pixels; crops are aligned to it."""
_EDGE_FRACTION = 0.85
"""Fraction of the crops centered on an edge. The other crops keep the background clean."""


def draw_crop(
    features: Mapping[str, Tensor], pha: Tensor, size: int, generator: Generator
) -> dict[str, Tensor]:
    """Cut the same square out of all features of a sequence.

    Args:
        features: feature maps of any stride, including the frames, (1, T, C, h, w) each.
        pha: the float network's alpha of one of the frames, (1, H, W) on the CPU.
        size: side of the square in frame pixels, limited by the frame size.
        generator: random number generator.
    """
    height, width = max(feature.shape[-2:] for feature in features.values())
    is_edge = (pha[0] > 0.03) & (pha[0] < 0.97)
    if not is_edge.any() or torch.rand((), generator=generator) > _EDGE_FRACTION:
        is_edge = torch.ones_like(is_edge)
    places = is_edge.nonzero()
    place = places[torch.randint(len(places), (), generator=generator)]
    y, x = (place * width // pha.shape[-1]).tolist()  # the body may work at a smaller size

    def span(center: int, length: int, stride: int) -> slice:
        side = min(size, length // _STRIDE * _STRIDE or length)
        start = min(max(0, center - (side - _STRIDE) // 2), length - side) // _STRIDE * _STRIDE
        return slice(start // stride, math.ceil((start + side) / stride))

    crops = {}
    for name, feature in features.items():
        stride = 2 ** round(math.log2(width / feature.shape[-1]))
        crops[name] = feature[..., span(y, height, stride), span(x, width, stride)]
    return crops
