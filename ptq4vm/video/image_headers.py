"""What Pillow tells of an image: its header, checked before decoding, and its transparency."""

import contextlib
import struct
import warnings
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps

from ptq4vm.errors import SourceError
from ptq4vm.video.frames import require_pixels

UNREADABLE = (
    OSError, ValueError, SyntaxError, EOFError, struct.error, Image.DecompressionBombError,
)  # fmt: skip
"""Exceptions of Pillow on files that it can't read."""
_TIFF_KIND = 254
"""Tag of TIFF whose first bit marks a preview."""


@contextlib.contextmanager
def open_image(source: Any) -> Iterator[Image.Image]:
    """Open an image with Pillow, which reads its header, without warnings of its size."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", Image.DecompressionBombWarning)
        with Image.open(source) as image:
            yield image


def check_header(path: Path, data: NDArray[np.uint8], max_pixels: int) -> str | None:
    """Reject an image that is too large or animated, before it is decoded.

    Returns:
        Pillow's mode of the image, None if it doesn't know it.
    """
    try:
        with open_image(BytesIO(data.tobytes())) as image:
            width, height = image.size
            frames = _count_frames(image)
            mode = image.mode
    except Image.DecompressionBombError as error:
        raise SourceError(
            f"{path} is too large: an image has at most {max_pixels} pixels. Scale it down.", path
        ) from error
    except UNREADABLE:
        return None  # leave it to others, which may support the file
    require_pixels(path, width, height, max_pixels)
    if frames > 1:
        raise SourceError(
            f"{path} has {frames} frames instead of one. Convert it to a video or to a folder of "
            "images with ffmpeg or ImageMagick.",
            path,
        )
    return mode


def _count_frames(image: Image.Image) -> int:
    """Count the frames of an image, without its previews and gain maps."""
    count = getattr(image, "n_frames", 1)
    if image.format == "MPO":  # a JPEG that holds others
        return 1
    if image.format != "TIFF":
        return count
    frames = 0
    for number in range(count):
        image.seek(number)
        is_preview = image.tag_v2.get(_TIFF_KIND, 0) & 1  # type: ignore[attr-defined]
        if not is_preview:
            frames += 1
    image.seek(0)
    return frames


def read_opacity(path: Path) -> NDArray[np.uint8] | None:
    """Return the alpha of an upright image, (H, W); None if no pixel is transparent."""
    # By its path, Pillow would map a TIFF into memory, and mix up the sides of a turned one.
    with contextlib.suppress(*UNREADABLE), path.open("rb") as file, open_image(file) as image:
        # A palette may hold transparency that `info` doesn't name.
        if {"A", "a", "P"} & {*image.getbands()} or "transparency" in image.info:
            image.load()  # which turns a TIFF upright
            upright = ImageOps.exif_transpose(image).convert("RGBA")
            opacity = np.asarray(upright.getchannel("A"))
            return opacity if opacity.min() < 255 else None
    return None
