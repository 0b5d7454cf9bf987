"""Memory estimates for matting."""

from ptq4vm.utils.machine import available_memory

_STREAM, _PIXEL = 130e6, 170
"""Memory per clip in bytes: a fixed amount, and an amount per pixel of a frame.

RVM with alpha and composite took 0.42 GB at 1920x1080 and 1.28 GB at 3840x2160, each further clip
with one thread. On many cores, FFmpeg's decoder takes up to 0.3 GB more.
"""


def count_fitting(pixels: int) -> int:
    """Return how many clips fit into memory at a time, at least 1."""
    return max(int(available_memory() / (_STREAM + _PIXEL * pixels)), 1)
