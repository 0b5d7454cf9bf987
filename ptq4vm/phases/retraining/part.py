"""A part of a network that is retrained: its blocks, its learning rates, its data and its loss."""

import copy
import math
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from fractions import Fraction
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor, nn

from ptq4vm.calibration.activation_cache import BlockWalk
from ptq4vm.graph import fold_batch_norm_
from ptq4vm.models.base import MattingModel
from ptq4vm.quantizers import QConfig

Batch = dict[str, Tensor]
"""Inputs of a part by name."""
Maps = tuple[Tensor, ...]
"""Feature maps that a loss compares, (B, T, C, h, w) each."""


class Rates(NamedTuple):
    """Learning rates by group of parameters, for the settings of ``RETRAINING_RATES``."""

    mixing: float = 5e-3
    """Of weights that mix the channels of maps."""
    gates: float = 5e-3
    """Of weights that read the mean of a map; 0 keeps them."""
    depthwise: float = 5e-3
    grids: float = 5e-3
    biases: float = 5e-3


class Part(ABC):
    """Blocks that learn together. The class describes them, and an instance holds their data.

    Args:
        walk: has reached the first block.
        seed: of all draws; the same in all processes.
    """

    name: ClassVar[str]
    blocks: ClassVar[tuple[str, ...]]
    share: ClassVar[Fraction]
    """Its epochs, as a share of ``retrain_factor``."""
    rates: ClassVar[Rates] = Rates()
    gates: ClassVar[tuple[str, ...]] = ()
    """Endings of the names of the layers that read the mean of a map."""

    sample: Batch
    """Decides the first grids, and the rounding of the weights; the same in all processes."""

    def __init__(self, walk: BlockWalk, seed: int) -> None:
        self.seed = seed
        self.teacher = frozen_copy(walk.networks["float"])

    @classmethod
    def epochs(cls, retrain_factor: int) -> int:
        """Return the number of its epochs."""
        return math.ceil(cls.share * retrain_factor)

    @staticmethod
    @abstractmethod
    def suits(network: MattingModel, qconfig: QConfig) -> bool:
        """Return whether a network has this part, and these quantizers are worth retraining."""

    @staticmethod
    @abstractmethod
    def work(size: tuple[int, int]) -> float:
        """Return the time of a step at batch size 1, in frames of global calibration."""

    @abstractmethod
    def draw(self, number: int, batch_size: int) -> Batch:
        """Return the batch with this number; all processes count their batches together."""

    @abstractmethod
    def run(self, network: MattingModel, batch: Batch) -> Maps:
        """Return what a float or learning network makes of a batch."""

    def targets(self, batch: Batch) -> Maps:
        """Return what the learning network should make of a batch."""
        return self.run(self.teacher, batch)

    @abstractmethod
    def compare(self, outputs: Maps, targets: Maps) -> dict[str, Tensor]:
        """Return the terms of the loss by name, (); that of the feature maps is ``rec``."""

    def prepare_(self, network: MattingModel) -> None:  # noqa: B027
        """Change the float weights from which the blocks start, in place; by default not."""


class FeatureDistance:
    """Weighted distance of feature maps, in standard deviations of a sample."""

    def __init__(self, weights: Sequence[float], sample: Maps) -> None:
        self._weights = weights
        self._variances = [x.flatten(0, 1).var((0, 2, 3)).mean().clamp(min=1e-12) for x in sample]

    def __call__(self, outputs: Maps, targets: Maps) -> Tensor:
        """Return the distance, ()."""
        terms = []
        maps = zip(outputs, targets, self._weights, self._variances, strict=True)
        for output, target, weight, variance in maps:
            error = (output - target).square().mean(2) / variance
            # The root keeps strong edges from outweighing faint ones, which are harder to matte.
            terms.append(weight * (error + 1e-3).sqrt().mean())
        return torch.stack(terms).sum()


def frozen_copy(teacher: MattingModel) -> MattingModel:
    """Return a frozen copy of a float network, for frames that are downsampled already."""
    copied = fold_batch_norm_(copy.deepcopy(teacher)).eval().requires_grad_(False)
    copied.downsample_ratio = 1.0
    return copied


def record_inputs(modules: Mapping[str, nn.Module], run: Callable[[], object]) -> dict[str, Tensor]:
    """Return the inputs of modules in all their calls during ``run``, by name."""
    inputs: dict[nn.Module, list[Tensor]] = defaultdict(list)

    def keep(module: nn.Module, arguments: tuple[Tensor, ...]) -> None:
        inputs[module].append(arguments[0])

    with ExitStack() as hooks:
        for module in modules.values():
            hooks.enter_context(module.register_forward_pre_hook(keep))
        run()
    return {name: torch.cat(inputs.pop(module)) for name, module in modules.items()}
