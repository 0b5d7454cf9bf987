"""Retraining of RVM's deep blocks, on whole frames.

Each of their pixels sees most of the frame, so crops won't do. They gain most from learned grids.
Their many weights must move slowly, or they forget the scenes that calibration lacks.
"""

import math
from collections.abc import Iterator
from functools import partial
from random import Random

import torch
from torch import Tensor

from ptq4vm.calibration.walk import BlockWalk
from ptq4vm.graph import run_block, run_blocks
from ptq4vm.graph.blocks import named_blocks
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.retraining.first import FIRST_BLOCKS, gather_frames
from ptq4vm.phases.retraining.stage import FeatureDistance, Rates, frozen_copy, retrain_blocks
from ptq4vm.phases.varied_clips import vary_frames

DEEP_BLOCKS = (*(f"backbone.features.{index}" for index in range(7, 17)), "aspp")
"""Names of the blocks: all of the encoder at a sixteenth of the frame's size."""
_LOSS_WEIGHTS = {
    "backbone.features.10": 1.0,
    "backbone.features.12": 1.0,
    "backbone.features.15": 1.0,
    "hidden4": 1.0,
    "hidden3": 2.0,
}
"""The ends of the encoder's stages, and what the next float blocks make of its result."""
_RATES = Rates(mixing=5e-4, gates=0.0, grids=1e-2)
"""A step has only one sample for the gates."""
_MEASURED_VIEWS, _MEASURED_PIXELS = 48, 6_000_000
"""Most views that decide the first grids and the rounding, and most pixels, to bound memory."""


def retrain_deep_blocks(walk: BlockWalk, steps: int, seed: int) -> Iterator[Tensor]:
    """Retrain the deep blocks, which the walk has reached; yield the loss of each step."""
    network = walk.networks["quantized"]
    teacher, student = (frozen_copy(walk.networks["float"]) for _ in range(2))
    frames = gather_frames(walk)
    count = min(_MEASURED_VIEWS, math.ceil(_MEASURED_PIXELS / frames[0, 0].numel()))
    views = _draw_views(frames, Random(seed))
    measured = [next(views) for _ in range(count)]
    sample = torch.cat(measured), torch.cat([_encode(network, src) for src in measured])
    distance = FeatureDistance(_LOSS_WEIGHTS, _features(teacher, *sample))
    run = partial(_features, student, *sample)

    def draw_loss() -> Tensor:
        src = next(views)
        features = _features(student, src, _encode(network, src))
        return distance(features, _features(teacher, src, _encode(teacher, src)))

    return retrain_blocks(network, DEEP_BLOCKS, student, run, draw_loss, steps, _RATES)


def _draw_views(frames: Tensor, random: Random) -> Iterator[Tensor]:
    """Yield a new view, (1, 1, 3, H, W), of each of the frames in turn, without end."""
    while True:
        for frame in random.sample(list(frames), len(frames)):
            yield vary_frames(frame[None, None], random)


@torch.no_grad()
def _encode(rvm: MattingModel, x: Tensor) -> Tensor:
    """Return what the first blocks make of frames."""
    for block in named_blocks(rvm, FIRST_BLOCKS):
        (x,) = run_block(block, [x])
    return x


def _features(rvm: MattingModel, src: Tensor, f3: Tensor) -> dict[str, Tensor]:
    blocks = named_blocks(rvm, (*DEEP_BLOCKS, "decode4", "decode3"))
    values, _ = run_blocks(blocks, {"src": src, "f3": f3}, rvm.initial_state(src[:, 0]))
    return values
