"""Retraining of RVM's first blocks, by what the next float layers make of their outputs."""

import math
from collections.abc import Iterator
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from ptq4vm import distributed
from ptq4vm.calibration.walk import BlockWalk
from ptq4vm.phases.retraining.crops import Crops, CropSampler
from ptq4vm.phases.retraining.stage import (
    CROPS_A_STEP,
    MEASURED_CROPS,
    FeatureDistance,
    frozen_copy,
    retrain_blocks,
)

FIRST_BLOCKS = tuple(f"backbone.features.{index}" for index in range(7))
"""Names of the blocks and of their modules: all up to an eighth of the frame's size."""
_LOSS_WEIGHTS = {"deeper": 1.0, "skip3": 0.5, "hidden2": 3.0, "hidden1": 1.5}
"""By the names of :func:`_features`. Alpha is left out: its gradient is too noisy."""
_FRAMES = 128
"""Most frames to learn from, of all processes together."""


def retrain_first_blocks(walk: BlockWalk, steps: int, seed: int) -> Iterator[Tensor]:
    """Retrain the first blocks, which the walk has reached; yield the loss of each step."""
    teacher, student = (frozen_copy(walk.networks["float"]) for _ in range(2))
    sampler = CropSampler(teacher, gather_frames(walk), seed)
    sample = sampler.draw(MEASURED_CROPS)
    distance = FeatureDistance(_LOSS_WEIGHTS, _features(teacher, sample))
    run = partial(_features, student, sample)

    def draw_loss() -> Tensor:
        crops = sampler.draw(CROPS_A_STEP)
        return distance(_features(student, crops), _features(teacher, crops))

    return retrain_blocks(walk.networks["quantized"], FIRST_BLOCKS, student, run, draw_loss, steps)


def gather_frames(walk: BlockWalk) -> Tensor:
    """Return one frame of each sequence of all processes, as the encoder reads it, (N, 3, H, W)."""
    sequences = slice(math.ceil(_FRAMES / distributed.count()))
    (clips,) = walk.inputs(walk.blocks["quantized"][FIRST_BLOCKS[0]], "quantized", sequences)
    return torch.cat(distributed.gather(clips[:, 0].clone())).to(clips.device)


def _features(rvm: Any, crops: Crops) -> dict[str, Tensor]:
    """Return what the next layers make of the first blocks' outputs: other errors don't matter."""
    values = {"src": crops.src}
    for block in rvm.blocks()[: len(FIRST_BLOCKS)]:
        (values[block.outputs[0]],) = block.forward(values[block.inputs[0]])
    state1, state2, *_ = rvm.initial_state(crops.src)
    hidden2, _ = rvm.decoder.decode2(crops.context, values["f2"], crops.src, state2)
    hidden1, _ = rvm.decoder.decode1(hidden2, values["f1"], crops.src, state1)
    # This step reads deeper features, then f3, then the three colors.
    weight = rvm.decoder.decode3.conv[0].weight[:, -3 - values["f3"].shape[1] : -3]
    skip3 = functional.conv2d(values["f3"], weight, padding=1)
    deeper = rvm.backbone.features[len(FIRST_BLOCKS)](values["f3"])
    return {"deeper": deeper, "skip3": skip3, "hidden2": hidden2, "hidden1": hidden1}
