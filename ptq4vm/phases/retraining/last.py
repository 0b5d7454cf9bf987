"""Retraining of RVM's last blocks, by the matte that the float blocks make of the same inputs.

The solver would fit the squared error of their feature maps, which says little about alpha.
"""

import math
from collections.abc import Iterator, Mapping
from functools import partial

import torch
from torch import Generator, Tensor

from ptq4vm import distributed
from ptq4vm.calibration.walk import BlockWalk
from ptq4vm.graph import run_blocks
from ptq4vm.graph.blocks import named_blocks
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.edge_crops import draw_crop
from ptq4vm.phases.retraining.stage import (
    CROPS_A_STEP,
    MEASURED_CROPS,
    FeatureDistance,
    frozen_copy,
    retrain_blocks,
)
from ptq4vm.quantizers import clamp_ste

LAST_BLOCKS = ("decode1", "decode0", "project_mat")
"""Names of the blocks: all from half of the frame's size on."""
_FEATURE_WEIGHTS = {"hidden1": 0.5, "hidden0": 1.0}
"""These maps must keep their meaning: one holds the state, and the refiner reads the other."""
_ALPHA_WEIGHT, _COLOR_WEIGHT = 10.0, 3.0
_SMALL_ERROR = 0.1
"""Larger errors of alpha count by their logarithm: no better edge would repair them."""
_CROPS, _SIDE, _FRAMES = 2048, 32, 2
"""Crops of all processes together, their side in pixels, and their length."""


def retrain_last_blocks(walk: BlockWalk, steps: int, seed: int) -> Iterator[Tensor]:
    """Retrain the last blocks, which the walk has reached; yield the loss of each step."""
    teacher, student = (frozen_copy(walk.networks["float"]) for _ in range(2))
    generator = Generator().manual_seed(seed)
    all_crops = _gather_crops(walk, generator)

    def draw(count: int) -> dict[str, Tensor]:
        index = torch.randint(len(all_crops["src"]), (count,), generator=generator)
        return {name: maps[index] for name, maps in all_crops.items()}

    sample = draw(MEASURED_CROPS)
    distance = FeatureDistance(_FEATURE_WEIGHTS, _decode(teacher, sample))
    run = partial(_decode, student, sample)

    def draw_loss() -> Tensor:
        crops = draw(CROPS_A_STEP)
        values, targets = _decode(student, crops), _decode(teacher, crops)
        return distance(values, targets) + _matte_loss(values, targets)

    return retrain_blocks(walk.networks["quantized"], LAST_BLOCKS, student, run, draw_loss, steps)


def _gather_crops(walk: BlockWalk, generator: Generator) -> dict[str, Tensor]:
    """Return crops of the blocks' inputs and first state, (N, T, C, h, w), most on an edge."""
    store, block = walk.store, walk.blocks["quantized"][LAST_BLOCKS[0]]
    count = math.ceil(_CROPS / distributed.count() / store.num_sequences)
    crops = []
    for number in range(store.num_sequences):
        sequence = slice(number, number + 1)
        hidden2, f1, src = (x[:, :_FRAMES] for x in walk.inputs(block, "quantized", sequence))
        state = store.read(f"first/state{block.state}", sequence)[:, None]
        maps = {"hidden2": hidden2, "f1": f1, "src": src, "state": state}
        soft_on_edges = store.read("edges", sequence)[0].cpu() / 2
        crops.append(
            _join([draw_crop(maps, soft_on_edges, _SIDE, generator) for _ in range(count)])
        )
    return {name: x.to(store.device) for name, x in _join(distributed.gather(_join(crops))).items()}


def _join(parts: list[dict[str, Tensor]]) -> dict[str, Tensor]:
    return {name: torch.cat([part[name] for part in parts]) for name in parts[0]}


def _decode(rvm: MattingModel, crops: Mapping[str, Tensor]) -> dict[str, Tensor]:
    values, _ = run_blocks(named_blocks(rvm, LAST_BLOCKS), crops, (crops["state"][:, 0],))
    return values


def _matte_loss(values: Mapping[str, Tensor], targets: Mapping[str, Tensor]) -> Tensor:
    target = targets["pha_unclamped"].clamp(0, 1)
    error = (clamp_ste(values["pha_unclamped"], 0.0, 1.0) - target).abs()
    alpha = _SMALL_ERROR * (error / _SMALL_ERROR).log1p()
    # The foreground is arbitrary where alpha is 0.
    color = (values["residual"] - targets["residual"]).abs() * (target > 0)
    return _ALPHA_WEIGHT * alpha.mean() + _COLOR_WEIGHT * color.mean()
