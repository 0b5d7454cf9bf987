"""Random pictures that stand in for unknown rooms and clothes."""

from random import Random

import torch
from torch import Tensor
from torch.nn import functional

_BLUR, _BLUR_KERNEL = (0.5, 1.5), 7
"""Range of the blur's σ, and side of its kernel, in pixels."""
_LIGHT = (0.6, 1.2)
"""Range of the brightness within a picture."""


def draw_clutter(height: int, width: int, count: int, random: Random) -> Tensor:
    """Return so many rectangles in uneven light, a little blurred, (3, H, W) in [0, 1] on the CPU.

    Few make a plain wall, many a shelf: ever smaller shapes that hide each other have the
    statistics of photographs (the dead leaves model, arXiv 2106.05963).
    """
    from torchvision.transforms.functional import gaussian_blur  # takes a second

    margin = _BLUR_KERNEL // 2
    rows, columns = height + 2 * margin, width + 2 * margin
    picture = _draw_color(random, saturation=random.random()).repeat(1, rows, columns)
    for number in range(count):
        largest = 1 - 0.8 * number / count
        along_y, along_x = _draw_span(rows, largest, random), _draw_span(columns, largest, random)
        picture[:, along_y, along_x] = _draw_color(random, saturation=random.random() ** 2)
    lamps = torch.tensor([random.uniform(*_LIGHT) for _ in range(12)]).view(1, 1, 3, 4)
    picture *= functional.interpolate(lamps, (rows, columns), mode="bicubic")[0]
    blurred: Tensor = gaussian_blur(picture, _BLUR_KERNEL, random.uniform(*_BLUR))
    return blurred[:, margin:-margin, margin:-margin].clamp(0, 1)


def _draw_span(side: int, largest: float, random: Random) -> slice:
    """Return a part of a side, mostly short, and at most the share ``largest`` of it."""
    length = 2 + int(largest * side * random.random() ** 2)
    start = random.randint(1 - length, side - 1)
    return slice(max(start, 0), start + length)


def _draw_color(random: Random, saturation: float) -> Tensor:
    gray = random.random()
    return torch.tensor([gray + saturation * (random.random() - gray) for _ in "rgb"]).view(3, 1, 1)
