"""Backgrounds of composites: a color, an image, a folder or a video."""

import math
import re
from collections.abc import Generator
from fractions import Fraction
from itertools import count
from pathlib import Path

import cv2
import numpy as np

from ptq4vm.errors import SourceError
from ptq4vm.video.frames import Frame, FrameReader, ShownFrame
from ptq4vm.video.images import holds_image
from ptq4vm.video.videos import open_frames

COLORS = {
    "green": (120, 255, 155),  # as in figures of matting papers, unlike CSS
    "black": (0, 0, 0),
    "white": (255, 255, 255),
    "grey": (128, 128, 128),
    "gray": (128, 128, 128),
    "red": (255, 0, 0),
    "blue": (0, 0, 255),
    "yellow": (255, 255, 0),
    "magenta": (255, 0, 255),
    "cyan": (0, 255, 255),
}

_TOLERANCE = Fraction(1, 500)
"""Seconds by which a time may be early: some containers round times to milliseconds."""
_SKIPPED = 48
"""Number of frames that are decoded and left out rather than sought."""


def parse_color(text: str) -> tuple[int, int, int] | None:
    """Parse ``#rrggbb`` or a name in :data:`COLORS` to RGB in 0…255; None if it is neither."""
    if re.fullmatch(r"#[0-9a-fA-F]{6}", text):
        red, green, blue = bytes.fromhex(text[1:])
        return red, green, blue
    return COLORS.get(text.lower())


def cover_crop(image: Frame, size: tuple[int, int]) -> Frame:
    """Resize (h, w, 3) to cover ``size`` (H, W), keeping the aspect ratio, and crop the center."""
    if image.shape[:2] == size:
        return image
    height, width = size
    image_height, image_width = image.shape[:2]
    scale = max(height / image_height, width / image_width)
    scaled_height = max(round(image_height * scale), height)
    scaled_width = max(round(image_width * scale), width)
    method = cv2.INTER_AREA if scale < 1 else cv2.INTER_LINEAR
    scaled = cv2.resize(image, (scaled_width, scaled_height), interpolation=method)
    top = (scaled_height - height) // 2
    left = (scaled_width - width) // 2
    return np.asarray(scaled[top : top + height, left : left + width], np.uint8)


class Background:
    """Background of a composite: a color, an image, or a video or folder that plays in a loop.

    Args:
        background: A color (see :func:`parse_color`), or the path of an image, a folder of images
            or a video. A color's name takes precedence over a file; write ``./green`` for the
            file.
        size: (H, W) of the composite; images and videos are resized to cover it and cropped.
        rate: Images of a folder per second, usually the frame rate of the source. A video or GIF
            shows each frame for its own time.

    Raises:
        PTQ4VMError: It is neither a color nor readable.
    """

    def __init__(self, background: str | Path, size: tuple[int, int], rate: Fraction) -> None:
        self._loop: _Loop | None = None  # None for a still picture
        color = parse_color(background) if isinstance(background, str) else None
        if color is not None:
            self._picture = np.full((*size, 3), color, np.uint8)
            return
        path = Path(background)
        if not path.exists():
            raise SourceError(
                f"There is no background {background}. Give a color (#rrggbb, "
                f"{', '.join(COLORS)}), blur, or the path of an image, folder or video.",
                background,
            )
        reader = open_frames(path)
        if path.is_file() and holds_image(path):
            self._picture = cover_crop(_over_black(next(reader.with_opacity(0))), size)
            return
        if path.is_dir():
            reader.rate = rate
        self._loop = _Loop(reader, size)

    def at(self, time: Fraction) -> Frame:
        """Return the picture that is shown at a time in seconds, (H, W, 3) uint8 RGB.

        Raises:
            PTQ4VMError: A frame can't be read.
        """
        return self._picture if self._loop is None else self._loop.at(time)


def _over_black(shown: ShownFrame) -> Frame:
    _, image, opacity = shown
    if opacity is None:
        return image
    return np.asarray(cv2.multiply(image, cv2.merge([opacity] * 3), scale=1 / 255), np.uint8)


class _Loop:
    """Frames that play in a loop, each until the time of the next one."""

    def __init__(self, reader: FrameReader, size: tuple[int, int]) -> None:
        self._reader, self._size = reader, size
        self._first, _ = next(reader.timed())
        frames = reader.count()
        self._last = max((time for time, _ in reader.timed_between(frames - 1)), default=0)
        self._length = frames / reader.rate
        if reader.end is not None and reader.end > self._last:
            stored_length = reader.end - self._first
            if abs(stored_length - self._length) > _TOLERANCE:  # else it is only rounded
                self._length = stored_length
        self._picture: Frame | None = None
        self._seek(self._first)

    def at(self, time: Fraction) -> Frame:
        """Return the picture at a time in seconds since the loop began, at the composite's size."""
        position = self._first + (time + _TOLERANCE) % self._length
        is_far = (
            self._next is not None and position > self._next.time + _SKIPPED / self._reader.rate
        )
        if position < self._time or is_far:
            self._seek(position)
        while self._next is not None and self._next.time <= position:
            self._advance()
        if self._picture is None:
            self._picture = cover_crop(_over_black(self._shown), self._size)
        return self._picture

    def _seek(self, position: Fraction) -> None:
        """Go to a frame that begins at this position or earlier."""
        number = math.floor((position - self._first) * self._reader.rate)
        step = 1
        while True:
            self._frames = self._reader.with_opacity(number)
            self._next = next(self._frames, None)
            if number == 0 or (self._next is not None and self._next.time <= position):
                break
            number = max(number - step, 0)  # the frame has been shown for longer
            step *= 4
        self._advance()

    def _advance(self) -> None:
        if self._next is not None:
            self._time, self._shown = self._next.time, self._next
            self._picture = None
            self._next = next(self._frames, None)
        if self._next is None and self._time < self._last - 1 / self._reader.rate:
            raise SourceError(
                f"The background {self._reader.path} has fewer frames than when it was opened. "
                "Rerun with a file that doesn't change.",
                self._reader.path,
            )


def open_background(
    background: str | Path, size: tuple[int, int], rate: Fraction, first: int = 0
) -> Generator[Frame]:
    """Open an endless stream of backgrounds, one per frame of a source at a constant rate.

    Args:
        background: As for :class:`Background`, which raises the same errors.
        size: (H, W) of the source.
        rate: Frames per second of the source.
        first: Number of the source's frame at which the stream begins.

    Returns:
        Infinite generator of (H, W, 3) uint8 RGB.
    """
    source = Background(background, size, rate)
    return (source.at(number / rate) for number in count(first))
