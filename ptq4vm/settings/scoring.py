"""Choices of how mattes are scored."""

from collections.abc import Sequence
from typing import Literal

Scoring = Literal["float", "png8"]
"""Precision of the scored predictions.

``float`` scores predictions unchanged; ``png8`` first truncates them to 8 bits, like published
results.
"""
Protocol = Literal["lr", "hr"]
"""Low-resolution evaluation, or the high-resolution one: no Conn, and Grad without normalization.

Both are defined in "Robust High-Resolution Video Matting with Temporal Guidance" (Lin et al.).
"""
SuiteName = Literal["rvm_lr", "rvm_hr"]
"""Data sets of RVM's paper, at low or high resolution."""
FLOAT_ALPHA = "float_alpha"
"""Name of the float model's mean alpha among the values of each frame."""
LEAST_ALPHA = 2e-4
"""Mean alpha of frames with people in them; one of 20 x 20 pixels in 1920 x 1080."""


def has_person(float_alpha: Sequence[float]) -> bool:
    """Return whether a quarter of the frames show somebody; empty rooms have a stray one."""
    return 4 * sum(alpha >= LEAST_ALPHA for alpha in float_alpha) >= len(float_alpha)
