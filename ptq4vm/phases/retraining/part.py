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

from ptq4vm.calibration.activation_cache import ActivationCache
from ptq4vm.graph import fold_batch_norm_
from ptq4vm.models.base import MattingModel
from ptq4vm.quantizers import QConfig

Batch = dict[str, Tensor]
"""Inputs of a part by name."""
Maps = tuple[Tensor, ...]
"""Feature maps that a loss compares, (B, T, C, h, w) each."""


class Rates(NamedTuple):
    """Learning rates per parameter group, when the settings equal ``RETRAINING_RATES``."""

    mixing: float = 5e-3
    """Rate for weights that mix the channels of feature maps."""
    gates: float = 5e-3
    """Rate for weights whose input is globally pooled; 0 freezes them."""
    depthwise: float = 5e-3
    grids: float = 5e-3
    biases: float = 5e-3


class Part(ABC):
    """Blocks that learn together. The class describes them, and an instance holds their data.

    Args:
        cache: activation cache. A part advances it only as far as its data needs, to save memory.
        seed: seed for all sampling; identical on all ranks.
    """

    name: ClassVar[str]
    blocks: ClassVar[tuple[str, ...]]
    fraction: ClassVar[Fraction]
    """Number of epochs as a fraction of ``retrain_factor``."""
    work: ClassVar[tuple[float, float]] = (1.0, 1.0)
    """Time of the beginning and of a step, relative to reconstructing the same blocks."""
    rates: ClassVar[Rates] = Rates()
    gates: ClassVar[tuple[str, ...]] = ()
    """Name suffixes of the layers whose input is globally pooled."""

    sample: Batch
    """Batch used to initialize the qparams and to round the weights; identical on all ranks."""

    def __init__(self, cache: ActivationCache, seed: int) -> None:
        self.seed = seed
        self.teacher = frozen_copy(cache.networks["float"])
        self.networks = [self.teacher]
        """The networks that a step runs besides the student."""

    @classmethod
    def epochs(cls, retrain_factor: int) -> int:
        """Return the number of epochs for this part."""
        return math.ceil(cls.fraction * retrain_factor)

    @staticmethod
    @abstractmethod
    def suits(network: MattingModel, qconfig: QConfig) -> bool:
        """Return whether the network has this part and ``qconfig`` makes retraining worthwhile."""

    @abstractmethod
    def draw(self, number: int, batch_size: int) -> Batch:
        """Sample the batch with this index; batches are numbered globally across ranks."""

    def encode(self, batch: Batch) -> Batch:
        """Add what earlier blocks compute from a drawn batch; by default nothing."""
        return batch

    @abstractmethod
    def run(self, network: MattingModel, batch: Batch) -> Maps:
        """Run the teacher or the student on a batch; return the maps that the loss compares."""

    def targets(self, batch: Batch) -> Maps:
        """Return the student's target maps for a batch."""
        return self.run(self.teacher, batch)

    @abstractmethod
    def compare(self, outputs: Maps, targets: Maps) -> dict[str, Tensor]:
        """Return the scalar loss terms by name; ``rec`` is the feature map term."""

    def prepare_(self, network: MattingModel) -> None:  # noqa: B027
        """Adjust the initial float weights in place; the default does nothing."""


class FeatureDistance:
    """Weighted distance between feature maps, normalized by a sample's standard deviation."""

    def __init__(self, weights: Sequence[float], sample: Maps) -> None:
        self._weights = weights
        self._variances = [x.flatten(0, 1).var((0, 2, 3)).mean().clamp(min=1e-12) for x in sample]

    def __call__(self, outputs: Maps, targets: Maps) -> Tensor:
        """Return the distance, a scalar."""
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
    """Record the inputs of each named module during ``run``, concatenated over its calls."""
    inputs: dict[nn.Module, list[Tensor]] = defaultdict(list)

    def keep(module: nn.Module, arguments: tuple[Tensor, ...]) -> None:
        inputs[module].append(arguments[0])

    with ExitStack() as hooks:
        for module in modules.values():
            hooks.enter_context(module.register_forward_pre_hook(keep))
        run()
    return {name: torch.cat(inputs.pop(module)) for name, module in modules.items()}
