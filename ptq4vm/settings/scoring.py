"""Choices of how mattes are scored."""

from collections.abc import Sequence
from typing import Literal

Scoring = Literal["float", "png8"]
"""Precision of the scored predictions.

``float`` scores predictions unchanged; ``png8`` first truncates them to 8 bits, like published
results.
"""
Protocol = Literal["lr", "hr"]
"""Low- or high-resolution protocol. ``hr`` omits Conn and doesn't normalize Grad.

Both are defined in "Robust High-Resolution Video Matting with Temporal Guidance" (Lin et al.).
"""
SuiteName = Literal["rvm_lr", "rvm_hr"]
"""Data sets of RVM's paper, at low or high resolution."""
FLOAT_ALPHA = "float_alpha"
"""Key of the float model's mean alpha in the per-frame scores."""
LEAST_ALPHA = 2e-4
"""Minimum mean alpha of a frame that shows a person: about 20 x 20 pixels in 1920 x 1080."""


def has_person(float_alpha: Sequence[float]) -> bool:
    """Return whether at least a quarter of the frames show a person.

    A single frame isn't enough, since empty rooms give occasional false positives.
    """
    return 4 * sum(alpha >= LEAST_ALPHA for alpha in float_alpha) >= len(float_alpha)
