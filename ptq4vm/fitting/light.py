"""Evaluation clips as a camera would film them in other light, and with camera noise."""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Generator, Tensor

from ptq4vm.types import CAMERA_NOISE, MattingClip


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


def add_noise(src: Tensor, start: int) -> Tensor:
    """Add camera noise to frames of a clip, (B, T, 3, H, W) in [0, 1].

    Args:
        src: successive frames.
        start: index of the first frame in its clip.
    """
    noisy = src.clone()
    for number, frame in enumerate(noisy.unbind(1), start):
        frame.add_(noise_levels(frame.shape, number).to(frame) / 255)
    return noisy.clamp_(0, 1)


def noise_levels(shape: Sequence[int], number: int) -> Tensor:
    """Return the camera noise of a clip's frame, in grey levels: int8, uniform from -2 to 2.

    It is sampled on the CPU and seeded by the frame's number, so it doesn't depend on device or
    chunking.
    """
    levels = torch.empty(shape, dtype=torch.int8, device="cpu")
    generator = Generator().manual_seed(number)
    return levels.random_(-CAMERA_NOISE, CAMERA_NOISE + 1, generator=generator)
