"""The parts of a network that BIQ retrains, and their steps."""

import warnings
from collections.abc import Callable, Iterator
from typing import NamedTuple

from torch import Tensor

from ptq4vm.calibration.walk import BlockWalk
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.retraining.deep import DEEP_BLOCKS, retrain_deep_blocks
from ptq4vm.phases.retraining.first import FIRST_BLOCKS, retrain_first_blocks
from ptq4vm.phases.retraining.last import LAST_BLOCKS, retrain_last_blocks
from ptq4vm.phases.retraining.stage import can_retrain
from ptq4vm.settings.phases import BlockReconstructionSettings


class RetrainedPart(NamedTuple):
    """Blocks that learn together when the first of them is reached, not in their own steps."""

    blocks: tuple[str, ...]
    retrain: Callable[[BlockWalk, int, int], Iterator[Tensor]]
    """Function of walk, steps and seed that yields the loss of each step."""
    factor: float
    """Its steps, in multiples of the steps of a block."""


def wanted_parts(settings: BlockReconstructionSettings) -> list[RetrainedPart]:
    """Return the parts that the settings ask for."""
    if not settings.retrain_factor or not settings.learns:
        return []
    return [
        RetrainedPart(FIRST_BLOCKS, retrain_first_blocks, settings.retrain_factor),
        RetrainedPart(DEEP_BLOCKS, retrain_deep_blocks, settings.retrain_factor / 10),
        RetrainedPart(LAST_BLOCKS, retrain_last_blocks, settings.retrain_factor / 4),
    ]


def choose_parts(
    network: MattingModel, settings: BlockReconstructionSettings
) -> list[RetrainedPart]:
    """Return the wanted parts that a quantized network can retrain; warn if there is none."""
    wanted = wanted_parts(settings)
    is_allowed = settings.solves and settings.scale_inputs and settings.learn_scales
    parts = [part for part in wanted if is_allowed and can_retrain(network, part.blocks)]
    if wanted and not parts:
        warnings.warn(
            "retrain_factor has no effect on this model. It needs RVM MobileNetV3, affine input "
            "grids of fewer than 8 bits, rounding solved, scale_inputs and learn_scales.",
            stacklevel=1,
        )
    return parts
