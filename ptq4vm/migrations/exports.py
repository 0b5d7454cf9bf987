"""Migrations of the description in an exported model. ``inputs`` counts the graph's inputs."""

from collections.abc import Mapping
from typing import Any

_RVM_STATES = {"rvm_mobilenetv3": (16, 20, 40, 64), "rvm_resnet50": (16, 32, 64, 128)}


def add_layout(description: Mapping[str, Any], *, inputs: int) -> dict[str, Any]:
    """Add the signature, in which the first graphs differed only by the number of states."""
    if "layout" in description:
        return dict(description)
    layout = {"states": inputs - 1, "mattes": ["fgr", "pha"], "ignored": [], "batch": 1}
    layout |= {"frame_bits": 32, "short_start": False}
    return {**description, "layout": layout}


def add_states(description: Mapping[str, Any], *, inputs: int) -> dict[str, Any]:
    """Add channels and strides of the states, where a runtime can't tell them."""
    channels = _RVM_STATES.get(description["network"])
    if description["size"] is not None or channels is None:
        return dict(description)
    states = [[count, stride] for count, stride in zip(channels, (2, 4, 8, 16), strict=True)]
    return {"states": states, "working_multiple": 1, **description}


def without_mask(description: Mapping[str, Any], *, inputs: int) -> dict[str, Any]:
    """Change nothing: graphs before format 4 take no mask."""
    return dict(description)
