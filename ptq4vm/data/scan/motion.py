"""Smooth, seeded random motion of images, with exact resampling."""

import math

import torch
from torch import Generator, Tensor
from torch.nn import functional


class Wave:
    """Random sinusoid, value(t) = middle + amplitude · sin(2π t / period + phase).

    Period (50 to 100 frames) and phase are drawn from the generator.
    """

    def __init__(self, generator: Generator, middle: float, amplitude: float) -> None:
        self.middle, self.amplitude = middle, amplitude
        self.period = uniform(generator, 50, 100)
        self.phase = uniform(generator, 0, 2 * math.pi)

    def __call__(self, frame: int) -> float:
        """Return the value at a frame."""
        angle = 2 * math.pi * frame / self.period + self.phase
        return self.middle + self.amplitude * math.sin(angle)


def uniform(generator: Generator, low: float, high: float) -> float:
    """Sample a number uniformly from [low, high)."""
    return low + (high - low) * float(torch.rand((), generator=generator))


def similarity(
    x: float, y: float, scale: float, angle: float, pivot: tuple[float, float], mirror: bool
) -> Tensor:
    """Return the 3×3 matrix that mirrors, scales and rotates about a pivot placed at (x, y)."""
    cos = scale * math.cos(angle)
    sin = scale * math.sin(angle)
    flip = -1 if mirror else 1
    linear = torch.tensor([[cos * flip, -sin], [sin * flip, cos]], dtype=torch.float64)
    place = torch.tensor([x, y], dtype=torch.float64)
    matrix = torch.eye(3, dtype=torch.float64)
    matrix[:2, :2] = linear
    matrix[:2, 2] = place - linear @ torch.tensor(pivot, dtype=torch.float64)
    return matrix


def pixel_coordinates(matrix: Tensor, size: tuple[int, int]) -> Tensor:
    """Transform the pixel coordinates of an image of ``size``. Returns (H, W, 2), as (x, y)."""
    height, width = size
    rows = torch.arange(height, dtype=torch.float64)
    columns = torch.arange(width, dtype=torch.float64)
    y, x = torch.meshgrid(rows, columns, indexing="ij")
    return torch.stack([x, y], dim=-1) @ matrix[:2, :2].T + matrix[:2, 2]


def sample(picture: Tensor, matrix: Tensor, size: tuple[int, int], padding: str) -> Tensor:
    """Resample a picture (C, h, w), floats in [0, 1], into a frame (C, H, W).

    The 3×3 ``matrix`` maps picture pixels to frame pixels. ``padding`` is the padding mode of
    :func:`torch.nn.functional.grid_sample`.
    """
    places = pixel_coordinates(torch.linalg.inv(matrix), size)
    extent = torch.tensor([picture.shape[-1], picture.shape[-2]])
    grid = ((2 * places + 1) / extent - 1).float()[None]
    frame = functional.grid_sample(picture[None], grid, padding_mode=padding, align_corners=False)
    return frame[0].clamp(0, 1)
