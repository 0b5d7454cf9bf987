"""The plan of a BIQ fit: which blocks learn in which epochs, and which of them are retrained."""

import warnings
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from torch import nn

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import quantized_layers
from ptq4vm.graph.blocks import named_blocks
from ptq4vm.models.base import MattingModel
from ptq4vm.models.tracing.frame_graph import LAYERS
from ptq4vm.phases.biq.foreground import has_quantized_foreground
from ptq4vm.phases.retraining.part import Part
from ptq4vm.phases.retraining.rvm import PARTS
from ptq4vm.quantizers import QConfig
from ptq4vm.settings.phases import RETRAINING_RATES, BlockReconstructionSettings, left_out
from ptq4vm.settings.targets import find_target


class Stage(NamedTuple):
    """A block and its epoch, or a retrained part and its epochs."""

    blocks: tuple[str, ...]
    epochs: range
    part: type[Part] | None = None


def choose_float_layers(
    network: MattingModel, qconfig: QConfig, target: str | None, solves: bool
) -> list[str]:
    """Return the modules that ``float_layers: auto`` keeps in float.

    A module stays quantized if ``layer_bits`` names one of its layers.
    """
    is_for_cpu = target is not None and find_target(target).mixes_float
    has_8bit_inputs = qconfig.placement == "deploy" and qconfig.fewest_activation_bits == 8
    if not (solves and is_for_cpu and has_8bit_inputs):
        return []
    chosen = []
    for name in network.sensitive_modules:
        modules = network.get_submodule(name).named_modules(prefix=name)
        layers = [layer for layer, module in modules if isinstance(module, LAYERS)]
        if not any(map(qconfig.states_bits, layers)):
            chosen.append(name)
    return chosen


def require_modules(network: MattingModel, float_layers: Sequence[str]) -> None:
    """Raise a PTQ4VMError unless ``float_layers`` is a list of the network's modules."""
    if isinstance(float_layers, str):
        raise PTQ4VMError(
            f"Expected float_layers to be auto, null or a list of names, got {float_layers!r}."
        )
    known = dict(network.named_modules())
    for name in float_layers:
        if name not in known:
            raise PTQ4VMError(
                f"{network.name} has no module {name!r}. Correct float_layers, or set it to auto."
            )


def without_unused(
    settings: BlockReconstructionSettings, given: BlockReconstructionSettings, network: MattingModel
) -> BlockReconstructionSettings:
    """Turn off the defaults for which a quantized model has no layers; warn of stated values."""
    reasons = {}
    if not any(layer.is_pooled for layer in quantized_layers(network).values()):
        reasons["pooled_headroom"] = "no quantized layer follows global pooling"
    if not has_quantized_foreground(network):
        reasons["center_foreground"] = "it needs RVM with a quantized last layer"
    for name, reason in reasons.items():
        if not getattr(settings, name):
            continue
        if name in left_out(given):
            settings = replace(settings, **{name: None})  # type: ignore[arg-type]
        else:
            _warn(f"{name} has no effect: {reason}.")
    return settings


def choose_parts(
    network: MattingModel, qconfig: QConfig, settings: BlockReconstructionSettings
) -> list[type[Part]]:
    """Return the groups of blocks to retrain. The caller skips any group with a float layer."""
    is_allowed = settings.solves and settings.scale_inputs and settings.learn_scales
    if not settings.retrain_factor or not is_allowed:
        return []
    return [part for part in PARTS if part.suits(network, qconfig)]


def has_float_layers(network: MattingModel, blocks: Collection[str]) -> bool:
    """Return whether these blocks of a quantized network have a float convolution."""
    names = [name for block in named_blocks(network, blocks) for name in block.modules]
    modules = nn.ModuleList(map(network.get_submodule, names)).modules()
    return any(isinstance(module, nn.Conv2d) for module in modules)


def plan_stages(blocks: Iterable[str], parts: Sequence[type[Part]], factor: int) -> list[Stage]:
    """Return the stages of a fit, in order.

    Args:
        blocks: names of the blocks that have quantized layers, in order.
        parts: the retrained parts.
        factor: ``retrain_factor``.
    """
    stages: list[Stage] = []
    for block in blocks:
        start = stages[-1].epochs.stop if stages else 0
        part = next((part for part in parts if block in part.blocks), None)
        if part is None:
            stages.append(Stage((block,), range(start, start + 1)))
        elif block == part.blocks[0]:
            epochs = range(start, start + part.epochs(factor))
            stages.append(Stage(part.blocks, epochs, part))
    return stages


def warn_of_settings(
    settings: BlockReconstructionSettings, explicit: Collection[str], retrained: int
) -> None:
    """Warn about settings that retraining ignores, or needs and doesn't get.

    Args:
        settings: settings of the fit.
        explicit: explicit settings, plus ``reconstruction_class`` if it is overridden.
        retrained: number of retrained blocks.
    """
    if not retrained:
        for name in ("retrain_factor", *(f"retrain_{rate}" for rate in RETRAINING_RATES)):
            if name in explicit and getattr(settings, name) and settings.learns:
                _warn(
                    f"{name} has no effect on this model. Retraining needs a retrain_factor, RVM "
                    "MobileNetV3, affine input grids of fewer than 8 bits, rounding solved, "
                    "scale_inputs and learn_scales."
                )
        return
    is_set = {
        "drop_prob": settings.drop_prob > 0,
        "absolute_scales": settings.absolute_scales,
        "pooled_headroom": settings.pooled_headroom is not None,
        "center_foreground": bool(settings.center_foreground),
        "granularity": settings.granularity != "block",
        "reconstruction_class": True,
    }
    for name in is_set:
        if name in explicit and is_set[name]:
            _warn(
                f"{name} has no effect in the {retrained} retrained blocks. To apply it to all "
                "blocks, set retrain_factor to 0."
            )
    for name in RETRAINING_RATES:
        is_overridden = getattr(settings, f"retrain_{name}") is not None
        if is_overridden and name in explicit and f"retrain_{name}" not in explicit:
            _warn(
                f"{name} has no effect in the {retrained} retrained blocks. For these, set "
                f"retrain_{name}."
            )


def warn_of_other_network(
    network: MattingModel, qconfig: QConfig, settings: BlockReconstructionSettings
) -> None:
    """Warn if the defaults ask for retraining but this network doesn't support it."""
    would_retrain = (
        settings.retrain_factor and settings.solves and qconfig.fewest_activation_bits <= 4
    )
    if would_retrain and network.name != "rvm_mobilenetv3":
        _warn(
            f"Only RVM MobileNetV3 is retrained, and the documented quality at {qconfig.bits} is "
            f"its alone. The blocks of {network.name} are solved, which is far further from float."
        )


def _warn(message: str) -> None:
    warnings.warn(message, stacklevel=1)
