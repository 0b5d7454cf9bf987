"""Fits and models of version 0.4, which retrained a part before the epoch of its first block."""

from collections.abc import Mapping, Sequence
from typing import Any

from ptq4vm._compat.names import import_current

ENCODER_SHARE = 0.75
"""Share of the blocks that GAC keeps in a model that is marked as retrained, without any names."""
_RATES = {"rounding_lr": 0.015, "scale_lr": 1e-2, "affine_lr": 5e-3}


def missing_rates(settings: Mapping[str, Any]) -> dict[str, float | None]:
    """Return the ``retrain_..._lr`` that settings of version 0.4 lack; they were constants then."""
    if not settings.get("retrain_factor") or "retrain_scale_lr" in settings:
        return {}
    can_follow = _RATES.items() <= settings.items()
    return {f"retrain_{name}": None if can_follow else rate for name, rate in _RATES.items()}


def place_in_plan(checkpoint: dict[str, Any], stages: Sequence[Any]) -> None:
    """Move a fit of format 2, which had an epoch for each block, to its stage; in place."""
    contract = checkpoint.get("ptq4vm")
    if not isinstance(contract, dict) or contract.get("format_version") != 2:
        return
    position = import_current("phases.fitting.resume_position")
    block, batches = position.reached(checkpoint)
    epoch = epochs = stages[-1].epochs.stop
    for stage in stages:
        if block < len(stage.blocks):
            is_retrained = stage.part is not None and (block, batches) != (0, 0)
            epoch = stage.epochs[-1] + 1 if is_retrained else stage.epochs[0]
            batches = 0 if is_retrained else batches
            break
        block -= len(stage.blocks)
    position.set_position_(checkpoint, epoch, batches)
    contract.update(format_version=3, max_epochs=epochs)


def add_groups(optimizer: Any, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the stored state of an optimizer with the retrained parameters, which come last."""
    groups = optimizer.state_dict()["param_groups"]
    for number, group in enumerate(stored["param_groups"]):
        groups[number] = {**group, "params": groups[number]["params"]}
    return {**stored, "param_groups": groups}
