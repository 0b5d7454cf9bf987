"""Small crops of calibration frames, on which RVM's first blocks are retrained."""

from random import Random
from typing import NamedTuple

import torch
from torch import Generator, Tensor

from ptq4vm import types
from ptq4vm.models.base import MattingModel

_STRIDE, _CELLS = 8, 8
"""Pixels along a cell of the context, and cells along a crop."""
_ON_EDGE, _SWAPPED_COLORS = 0.75, 0.3
"""Shares of the crops."""
_BRIGHTNESS, _TINT, _NOISE = (0.6, 1.2), (0.85, 1.15), 0.006
"""Ranges of factors, and largest σ."""


class Crops(NamedTuple):
    """Parts of frames, (B, C, h, w) each."""

    src: Tensor
    context: Tensor
    """The float decoder's coarse features there, which it has computed from the whole frames."""


class CropSampler:
    """Draws crops in random light, most of them on the edge of a matte.

    Args:
        teacher: float RVM, at ``downsample_ratio`` 1.
        frames: (N, 3, H, W); their mirror images are used too.
        seed: of all draws.
    """

    def __init__(self, teacher: MattingModel, frames: Tensor, seed: int) -> None:
        self._random, self._generator = Random(seed), Generator().manual_seed(seed)
        self._views: list[tuple[Tensor, Tensor, Tensor]] = []
        for src in (*frames.split(1), *frames.flip(3).split(1)):
            values, _ = teacher.forward_values(src, teacher.initial_state(src))
            is_soft = (values["pha"][0, 0] - 0.5).abs() < 0.4
            self._views.append((src[0], values["hidden3"][0], is_soft.cpu().nonzero() // _STRIDE))

    def draw(self, count: int) -> Crops:
        """Return so many crops."""
        parts, contexts = zip(*(self._cut() for _ in range(count)), strict=True)
        src = torch.stack([self._change_light(part) for part in parts])
        return Crops(
            src.contiguous(memory_format=types.IMAGE_FORMAT),
            torch.stack(contexts).contiguous(memory_format=types.IMAGE_FORMAT),
        )

    def _cut(self) -> tuple[Tensor, Tensor]:
        src, context, edge_cells = self._random.choice(self._views)
        center = [self._random.randrange(side) for side in context.shape[1:]]
        if len(edge_cells) and self._random.random() < _ON_EDGE:
            center = edge_cells[self._random.randrange(len(edge_cells))].tolist()
        for dim, cell in enumerate(center, start=1):
            last_start = src.shape[dim] // _STRIDE - _CELLS
            if last_start >= 0:  # smaller frames stay whole
                start = min(max(cell - _CELLS // 2, 0), last_start)
                src = src.narrow(dim, _STRIDE * start, _STRIDE * _CELLS)
                context = context.narrow(dim, start, _CELLS)
        return src, context

    def _change_light(self, src: Tensor) -> Tensor:
        random = self._random
        if random.random() < _SWAPPED_COLORS:
            src = src[random.sample(range(3), 3)]
        tint = torch.empty(3, 1, 1).uniform_(*_TINT, generator=self._generator)
        noise = random.uniform(0, _NOISE) * torch.randn(src.shape, generator=self._generator)
        return (random.uniform(*_BRIGHTNESS) * tint.to(src) * src + noise.to(src)).clamp(0, 1)
