"""Telling photographs from video frames, and animating them with simulated camera motion."""

import math
import os
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from torch import Generator, Tensor

from ptq4vm.data.scan.files import cover_crop_clip, fitted_size, read_opaque, to_floats
from ptq4vm.data.scan.listing import Folder
from ptq4vm.data.scan.motion import Wave, sample, similarity
from ptq4vm.errors import PTQ4VMError
from ptq4vm.video.cuts import show_other_things
from ptq4vm.video.image_headers import UNREADABLE, open_image
from ptq4vm.video.images import is_photograph, read_image

MOVED_FRAMES = 32
"""Minimum number of frames of a clip made from a photograph."""
SHORTEST_SIDE = 128
"""Minimum side of a photograph in pixels. Smaller images are thumbnails or icons."""
_ZOOM = 1.08
"""Zoom factor that keeps the edges of a moving photograph outside the frame."""


def find_frames(folder: Folder, images: Sequence[Path]) -> list[Path]:
    """Return the images of a folder that form a video, or an empty list for a photo album.

    Video frames must be numbered, have the same size and make up most of the images. Most of the
    sampled pairs of adjacent frames must look alike. If the EXIF data names a camera, all sampled
    pairs must look alike.
    """
    frames = _numbered(folder, images)
    if len(frames) < 2 or 2 * len(frames) <= len(images):
        return []
    is_from_camera = is_photograph(frames[len(frames) // 2])
    if 0 < min(folder.sizes[frames[0]]) < SHORTEST_SIDE:  # too small for photographs
        return frames
    votes = 0
    for first in range(0, len(frames) - 1, max(1, len(frames) // 5)):
        with suppress(PTQ4VMError):
            differ = show_other_things(read_image(frames[first]), read_image(frames[first + 1]))
            votes += -1 if differ else 1
            if differ and is_from_camera:
                return []
        if abs(votes) == 2 and not is_from_camera:  # stop early: there may be thousands of folders
            break
    return frames if votes > 0 else []


def _numbered(folder: Folder, images: Sequence[Path]) -> list[Path]:
    """Return the largest group of same-size images that are numbered like a sequence.

    Their names differ only in numbers, or share the prefix before the first number.
    """
    alike: dict[object, list[Path]] = defaultdict(list)
    counted: dict[object, dict[str, Path]] = defaultdict(dict)
    for image in images:
        size = folder.sizes[image]
        alike[re.sub("[0-9]+", "0", image.stem), size].append(image)
        if start := re.match("([^0-9]*)([0-9]+)", image.stem):
            counted[start[1], size].setdefault(start[2], image)  # one image for each number
    groups = [*alike.values(), *(list(group.values()) for group in counted.values())]
    return max(groups, key=len, default=[])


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
