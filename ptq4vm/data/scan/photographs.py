"""Checks of photographs, and their animation with simulated camera motion."""

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from torch import Generator, Tensor

from ptq4vm.data.scan.files import cover_crop_clip, fitted_size, read_opaque, to_floats
from ptq4vm.data.scan.motion import Wave, sample, similarity
from ptq4vm.errors import PTQ4VMError
from ptq4vm.video.image_headers import UNREADABLE, open_image
from ptq4vm.video.images import read_image
from ptq4vm.video.sequences import SHORTEST_SIDE

MOVED_FRAMES = 32
"""Minimum number of frames of a clip made from a photograph."""
_ZOOM = 1.08
"""Zoom factor that keeps the edges of a moving photograph outside the frame."""


def is_intact(image: Path) -> bool:
    """Return whether an image is readable. Files with a JPEG or PNG end marker aren't decoded."""
    with suppress(OSError, PTQ4VMError), image.open("rb") as file:
        file.seek(-8, os.SEEK_END)
        return file.read().endswith((b"\xff\xd9", b"IEND\xaeB`\x82")) or read_image(image).size > 0
    return False


def is_sticker(video: Path) -> bool:
    """Return whether a file is a GIF that doesn't move, or is as small as an icon."""
    if video.suffix.lower() == ".gif":
        with suppress(*UNREADABLE), open_image(video) as image:
            return not getattr(image, "is_animated", False) or max(image.size) < SHORTEST_SIDE
    return False


def animate_photograph(
    path: Path, frames: range, size: tuple[int, int] | None, seed: int, longest: int
) -> Iterator[Tensor]:
    """Yield frames, (1, 3, h, w) in [0, 1], that simulate filming a photograph by hand.

    The frames keep the aspect ratio of the photograph and fit into ``size``. If ``size`` is None,
    they have its native size, with the longer side limited to ``longest`` pixels.
    """
    picture = to_floats(read_opaque(path)).contiguous()
    if size is None and max(picture.shape) > longest:
        size = longest, longest
    height, width = fitted_size(picture, size)
    picture = cover_crop_clip(picture, (round(height * _ZOOM), round(width * _ZOOM)))[0]
    generator = Generator().manual_seed(seed)
    x = Wave(generator, middle=(width - 1) / 2, amplitude=0.02 * width)
    y = Wave(generator, middle=(height - 1) / 2 + 0.015 * height, amplitude=0.01 * height)
    angle = Wave(generator, middle=0.0, amplitude=math.radians(1))
    pivot = ((picture.shape[-1] - 1) / 2, (picture.shape[-2] - 1) / 2)
    for frame in frames:
        matrix = similarity(x(frame), y(frame), 1.0, angle(frame), pivot, mirror=False)
        yield sample(picture, matrix, (height, width), "border")[None]
