"""What a model takes and gives for a frame, and the size at which it works."""

from typing import Literal

OutputNames = Literal["both", "alpha"]
Bits = Literal[8, 32]
MaskUse = Literal["first", "each"]
"""Frames with which a model takes a mask of the people: the first frame, or each frame."""
WORKING_SIDE = 512
"""Length in pixels of a frame's longer side at which models work, as RVM's authors advise."""


def auto_downsample_ratio(height: int, width: int) -> float:
    """Return the ratio for a longer side of 512 pixels, at most 1; recommended by RVM."""
    return min(WORKING_SIDE / max(height, width), 1.0)
