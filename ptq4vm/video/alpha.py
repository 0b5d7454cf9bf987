"""Alpha and masks, in the formats in which people and programs save them."""

import warnings
from collections.abc import Sequence
from functools import cache
from io import BytesIO
from pathlib import Path
from typing import Any

import cv2
import numpy as np
from numpy.typing import NDArray

from ptq4vm.errors import SourceError
from ptq4vm.video.images import decode, open_image, read_file
from ptq4vm.video.studio import decode_studio_codes

_WHITES = (1, 255, 65535)
"""Levels that mean 1: in masks of segmentation tools, and in images of 8 and 16 bits."""
_OVERSHOOT = 2
"""Largest float that counts as opaque. Sharpening and scaling exceed 1."""
_LABELS = 8
"""Maximum number of levels in a grey picture of labels."""
_COLORS = 32
"""Maximum number of colors in a picture of labels; others are photographs, or tinted alpha."""


def read_alpha(path: Path, clip: Sequence[Path]) -> NDArray[np.float32]:
    """Read the alpha or the mask of a frame.

    These are grey levels, the fourth channel of a cutout, or labels, as segmentation tools save
    them in a color for each object. All objects belong to the people.

    Args:
        path: File of the frame.
        clip: Files of all frames of the clip, which tell the level of white.

    Returns:
        (H, W), in [0, 1].

    Raises:
        SourceError: A file can't be read, or people aren't white.
    """
    levels = read_levels(path).astype(np.float32)
    changed = clip[0].stat().st_mtime_ns  # a mask may be drawn again while a program runs
    return np.asarray(levels / find_white(tuple(clip), changed), np.float32)


@cache
def find_white(clip: tuple[Path, ...], changed: int = 0) -> int:
    """Return the level that means 1 in the alpha of a clip. For most clips, one file is read.

    Args:
        clip: Files of all frames.
        changed: Time of the last change, with which files are read again.

    Raises:
        SourceError: The brightest level is no usual white.
    """
    white = 1
    peak = 0
    count = 0  # of levels in the image with the peak
    for path in clip:
        levels = read_levels(path)
        if levels.max() > peak:
            peak = int(levels.max())
            count = len(np.unique(levels))
        white = min(level for level in _WHITES if level >= peak)
        if 2 * peak > white == np.iinfo(levels.dtype).max:
            return white
    # Glass and smoke are faint too, but have more levels than labels.
    if 1 < 2 * peak <= white and count <= _LABELS:
        raise SourceError(
            f"The alpha in {clip[0].parent} has only {count} levels, up to {peak}, so nobody would "
            f"be opaque. Save people as {white} or 1, and the background as 0."
        )
    return white


def read_levels(path: Path) -> NDArray[Any]:
    """Read the alpha that an image holds, in its fourth channel, as a grey picture or as labels.

    Returns:
        (H, W), the levels of the file, uint8 or uint16. Of labels in colors, 0 is the background,
        and 255 all objects.

    Raises:
        SourceError: The file can't be read.
    """
    data, mode = read_file(path)
    picture: NDArray[Any] | None = None
    if mode == "F":
        _require_unit_range(path, data)
    if mode in (None, "F"):  # Pillow doesn't know it, or it has floats
        picture = decode_studio_codes(data, path.suffix.lower())
    elif mode == "P":
        picture = _read_palette(data)
    if picture is None:
        has_alpha = mode in ("RGBA", "LA", "PA")
        as_stored = cv2.IMREAD_ANYCOLOR | cv2.IMREAD_ANYDEPTH  # but upright
        picture = decode(path, data, cv2.IMREAD_UNCHANGED if has_alpha else as_stored)
    if picture.ndim == 2:
        return picture
    colors, alpha = picture[..., :3], picture[..., 3:]
    if (alpha < np.iinfo(picture.dtype).max).any():
        return alpha[..., 0]
    if (colors == colors[..., :1]).all():
        return colors[..., 0]
    if count := _count_labels(colors):
        return _join_labels(np.any(colors, -1), count)
    if alpha.size:
        return alpha[..., 0]  # a cutout that fills the frame
    return np.asarray(cv2.cvtColor(np.ascontiguousarray(colors), cv2.COLOR_BGR2GRAY))


def _require_unit_range(path: Path, data: NDArray[np.uint8]) -> None:
    """Refuse floats that hold levels up to 255, which clipping would turn into a hard mask."""
    peak = np.nan_to_num(decode(path, data, cv2.IMREAD_UNCHANGED)).max()
    if peak > _OVERSHOOT:
        raise SourceError(f"{path} has alpha up to {peak:g}. Save floats from 0 to 1.", path)


def _read_palette(data: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Return RGBA of a picture with a grey palette, else a mask of its objects."""
    with open_image(BytesIO(data.tobytes())) as image:
        picture = np.asarray(image.convert("RGBA"))
        is_grey = (picture[..., :3] == picture[..., :1]).all()
        has_alpha = image.palette is not None and image.palette.mode == "RGBA"
        if is_grey or has_alpha or "transparency" in image.info:
            return picture
        labels = np.asarray(image)
        return _join_labels(labels > 0, len(np.unique(labels[labels > 0])))


def _count_labels(colors: NDArray[Any]) -> int:
    """Return the number of colors besides black; 0 if there are more than labels have."""
    for every in (8, 1):  # photographs have many colors everywhere
        sample = colors[::every, ::every].reshape(-1, 3).astype(np.int64)
        numbers = np.unique(sample @ (1, 1 << 16, 1 << 32))
        if len(numbers) > _COLORS:
            return 0
    return int(np.count_nonzero(numbers))


def _join_labels(people: Any, count: int) -> NDArray[np.uint8]:
    """Return a mask of all objects, of which there may be several."""
    if count > 1:
        warnings.warn(
            "Masks show several objects. All are taken for people. To leave some out, save a mask "
            "without them",
            stacklevel=2,
        )
    return np.where(people, 255, 0).astype(np.uint8)
