"""Cropping by the container: which part of the frames is shown."""

import struct
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray


class Cropping(NamedTuple):
    """Pixels that the container cuts off each side of a frame, as it is stored."""

    top: int = 0
    bottom: int = 0
    left: int = 0
    right: int = 0

    def shown(self, height: int, width: int) -> tuple[range, range]:
        """Return the rows and columns of a frame that are shown; all if none would be left."""
        rows = range(self.top, height - self.bottom)
        columns = range(self.left, width - self.right)
        return (rows, columns) if rows and columns else (range(height), range(width))

    def cut(self, image: NDArray[Any]) -> NDArray[Any]:
        """Return the part of (H, W, C) that is shown."""
        rows, columns = self.shown(*image.shape[:2])
        return np.asarray(image[rows.start : rows.stop, columns.start : columns.stop])


def find_cropping(stream: Any) -> Cropping:
    """Return how the container crops a video, rounded to the samples of color as FFmpeg does."""
    context = stream.codec_context
    sides = context.coded_side_data.get("frame_cropping")
    if sides is None or context.format is None:
        return Cropping()
    top, bottom, left, right = struct.unpack("<4I", sides[:16])
    return Cropping(
        *_round(context.height, top, bottom, 8 // context.format.chroma_height(8)),
        *_round(context.width, left, right, 8 // context.format.chroma_width(8)),
    )


def _round(length: int, before: int, after: int, step: int) -> tuple[int, int]:
    """Return the pixels to cut off before and after the shown ones, in whole steps."""
    shown = (length - before - after) // step * step
    before = before // step * step
    return before, length - before - shown
