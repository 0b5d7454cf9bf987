"""Crops of whole frames for retraining RVM's first blocks, drawn on the frames' device."""

import torch
from torch import Generator, Tensor
from torch.nn import functional

from ptq4vm.models.base import MattingModel
from ptq4vm.phases.retraining.part import Batch
from ptq4vm.types import in_image_format
from ptq4vm.utils import distributed
from ptq4vm.utils.seeds import seeded_generator

_STRIDE, _CELLS = 8, 8
"""Side of a context cell in pixels, and side of a crop in cells."""
_ON_EDGE, _SWAPPED_COLORS = 0.75, 0.3
"""Fractions of the crops that are centered on an edge, and that get shuffled RGB channels."""
_BRIGHTNESS, _TINT, _NOISE = (0.6, 1.2), (0.85, 1.15), 0.006
"""Ranges of the color jitter factors, and maximum standard deviation of the noise."""


class CropSampler:
    """Samples color-jittered crops, most of them on the edge of a matte.

    Args:
        teacher: float RVM, at ``downsample_ratio`` 1.
        frames: (N, 3, H, W); their mirror images are used too. All ranks pass the same frames.
    """

    def __init__(self, teacher: MattingModel, frames: Tensor) -> None:
        frames = torch.cat([frames, frames.flip(3)])
        own = [_context_and_edges(teacher, src) for src in distributed.shard(frames.split(1))]
        found = zip(*distributed.gather_shards(own), strict=True)
        contexts, edges = (torch.cat(maps).to(frames.device) for maps in found)
        self._columns = edges.shape[3]
        chances = edges.flatten(1)
        chances = _ON_EDGE * chances / chances.sum(1, keepdim=True).clamp(min=1)
        chances += (1 - chances.sum(1, keepdim=True)) / chances.shape[1]
        self._limits = chances.cumsum(1)
        """For each frame, the probability that a crop's center is in a cell or an earlier one."""
        for dim in (2, 3):
            has_room = frames.shape[dim] >= _STRIDE * _CELLS  # smaller frames stay whole
            cells = _CELLS if has_room else contexts.shape[dim]
            frames = frames.unfold(dim, min(_STRIDE * _CELLS, frames.shape[dim]), _STRIDE)
            contexts = contexts.unfold(dim, cells, 1)
        self._crops, self._contexts = frames, contexts
        """Views of all crops, (N, C, rows, columns, h, w)."""

    def draw(self, count: int, seed: int) -> Batch:
        """Return crops ``src``, (B, 3, h, w), and the matching float decoder ``context``."""
        frames, _, rows, columns = self._crops.shape[:4]
        device = self._crops.device
        generator = seeded_generator(seed, device)
        frame = torch.randint(frames, (count,), generator=generator, device=device)
        drawn = torch.rand(count, 1, generator=generator, device=device)
        cell = torch.searchsorted(self._limits[frame], drawn)[:, 0]
        row = (cell // self._columns - _CELLS // 2).clamp_(0, rows - 1)
        column = (cell % self._columns - _CELLS // 2).clamp_(0, columns - 1)
        src = _jitter_colors(self._crops[frame, :, row, column], generator)
        context = self._contexts[frame, :, row, column]
        return {"src": in_image_format(src), "context": in_image_format(context)}


def _context_and_edges(teacher: MattingModel, src: Tensor) -> tuple[Tensor, Tensor]:
    """Return a frame's decoder context, (1, C, h, w), and the number of soft pixels per cell."""
    values, _ = teacher.forward_values(src, teacher.initial_state(src))
    is_soft = (values["pha"][:, :1] - 0.5).abs() < 0.4
    counts = functional.avg_pool2d(is_soft.float(), _STRIDE, ceil_mode=True, divisor_override=1)
    return values["hidden3"], counts


def _jitter_colors(crops: Tensor, generator: Generator) -> Tensor:
    """Give each crop, (B, 3, h, w), its own colors and noise."""

    def uniform(channels: int, low: float = 0.0, high: float = 1.0) -> Tensor:
        return crops.new_empty(len(crops), channels, 1, 1).uniform_(low, high, generator=generator)

    shuffled = crops.gather(1, uniform(3).argsort(1).expand_as(crops))
    crops = torch.where(uniform(1) < _SWAPPED_COLORS, shuffled, crops)
    noise = torch.empty_like(crops).normal_(generator=generator) * uniform(1, 0, _NOISE)
    return noise.addcmul_(crops, uniform(1, *_BRIGHTNESS) * uniform(3, *_TINT)).clamp_(0, 1)
