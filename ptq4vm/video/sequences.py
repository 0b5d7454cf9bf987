"""The test that tells the frames of a video from photographs."""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from ptq4vm.errors import PTQ4VMError
from ptq4vm.video.cuts import show_other_things
from ptq4vm.video.frames import FrameReader
from ptq4vm.video.images import ImageReader, is_photograph, read_image

SHORTEST_SIDE = 128
"""Minimum side of a photograph in pixels. Smaller images are thumbnails or icons."""
Sizes = Mapping[Path, tuple[int, int]]


def find_frames(images: Sequence[Path], sizes: Sizes) -> list[Path]:
    """Return the images of a folder that form a video, or an empty list for a photo album.

    Video frames must be numbered, have the same size and make up most of the images. Most of the
    sampled pairs of adjacent frames must look alike. If the EXIF data names a camera, all sampled
    pairs must look alike. ``sizes`` has the width and height of each image.
    """
    frames = _numbered(images, sizes)
    if len(frames) < 2 or 2 * len(frames) <= len(images):
        return []
    is_from_camera = is_photograph(frames[len(frames) // 2])
    if 0 < min(sizes[frames[0]]) < SHORTEST_SIDE:  # too small for photographs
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


def _numbered(images: Sequence[Path], sizes: Sizes) -> list[Path]:
    """Return the largest group of same-size images that are numbered like a sequence.

    Their names differ only in numbers, or share the prefix before the first number.
    """
    alike: dict[object, list[Path]] = defaultdict(list)
    counted: dict[object, dict[str, Path]] = defaultdict(dict)
    for image in images:
        size = sizes[image]
        alike[re.sub("[0-9]+", "0", image.stem), size].append(image)
        if start := re.match("([^0-9]*)([0-9]+)", image.stem):
            counted[start[1], size].setdefault(start[2], image)  # one image for each number
    groups = [*alike.values(), *(list(group.values()) for group in counted.values())]
    return max(groups, key=len, default=[])


def are_photographs(reader: FrameReader) -> bool:
    """Return whether a source is a folder of photographs, each of its own scene."""
    if not isinstance(reader, ImageReader) or len(reader.files) < 2:
        return False
    sizes = dict.fromkeys(reader.files, (reader.width, reader.height))
    return not find_frames(reader.files, sizes)
