"""Evaluation clips as a camera would film them in other light."""

from typing import NamedTuple

import torch
from torch import Generator

from ptq4vm.types import MattingClip


class Light(NamedTuple):
    """A brightness, and the noise of the camera."""

    brightness: float
    noise: float
    """Standard deviation of Gaussian noise, in grey levels."""


POOR_LIGHT = Light(brightness=0.5, noise=15)
"""A webcam in a dim room."""


def in_light(chunk: MattingClip, light: Light) -> MattingClip:
    """Return a chunk, (1, T, C, H, W), in this light, and without its targets.

    The noise is drawn on the CPU and seeded by the frame's number, so every model sees the same.
    """
    levels = 255 * light.brightness * chunk.src
    for number, frame in enumerate(levels.unbind(1), int(chunk.start)):
        noise = torch.randn(frame.shape, generator=Generator().manual_seed(number))
        frame.add_(noise.to(frame), alpha=light.noise)
    mask = chunk.pha if chunk.mask is None else chunk.mask
    src = levels.round().clamp(0, 255) / 255
    return chunk._replace(src=src, pha=None, float_pha=None, mask=mask)
