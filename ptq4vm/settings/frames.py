"""Types of a model's per-frame inputs and outputs, and its working resolution."""

from typing import Literal

OutputNames = Literal["both", "alpha"]
Bits = Literal[8, 32]
MaskUse = Literal["first", "each"]
"""When a model takes a person mask: with the first frame only, or with each frame."""
WORKING_SIDE = 512
"""Longer side of the working resolution, in pixels, as recommended by RVM's authors."""


def auto_downsample_ratio(height: int, width: int) -> float:
    """Return the ratio for a longer side of 512 pixels, at most 1; recommended by RVM."""
    return min(WORKING_SIDE / max(height, width), 1.0)
