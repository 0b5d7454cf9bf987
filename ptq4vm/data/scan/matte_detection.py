"""Detection of mattes by their pixels, since file names don't tell them apart from footage."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np

from ptq4vm.data.scan.alpha_folders import is_named_alpha
from ptq4vm.errors import PTQ4VMError
from ptq4vm.video import Frame
from ptq4vm.video.image_headers import UNREADABLE, open_image
from ptq4vm.video.images import read_image
from ptq4vm.video.listing import is_video
from ptq4vm.video.reader import VideoReader

_TINT = 8
"""Largest difference between the channels of a grey pixel, after compression."""
_BLACK, _WHITE = 24, 231
_MIN_WHITE_FRACTION = 0.4
"""Minimum fraction of a matte's non-black pixels that are white. The rest are soft edges."""
_MIN_BINARY_FRACTION = 0.75
"""Minimum fraction of a matte's pixels that are black or white."""


def find_mattes(videos: Sequence[Path], *, is_below: bool) -> set[Path]:
    """Return the mattes among the videos of one folder.

    A folder may hold thousands of videos, so normally only videos with alpha-like names are
    decoded. All videos are checked if the folder is a subfolder of the data folder (``is_below``)
    and its first video is a matte.
    """
    has_results = is_below and bool(videos) and is_matte(videos[:1])
    suspects = [video for video in videos if has_results or is_named_alpha(video)]
    return {video for video in suspects if is_matte([video])}


def is_matte(files: Sequence[Path]) -> bool:
    """Return whether a video or an image sequence shows only white shapes on black."""
    with suppress(PTQ4VMError):  # the error recurs if the clip is used
        return _are_mattes(_sample_frames(files))
    return False


def is_matte_image(path: Path) -> bool:
    """Return whether an image is a matte. Only single-channel files are decoded."""
    with suppress(*UNREADABLE), open_image(path) as image:
        return len(image.getbands()) == 1 and is_matte([path])
    return False


def has_color(files: Sequence[Path]) -> bool:
    """Return whether any sampled frame of a video or an image sequence has color."""
    with suppress(PTQ4VMError):
        return not all(_is_grey(_shrink(frame)) for frame in _sample_frames(files))
    return False


def _sample_frames(files: Sequence[Path]) -> Iterator[Frame]:
    """Yield the first frame, then three later frames. The first is enough for most clips."""
    if not is_video(files[0]):
        for number in dict.fromkeys(len(files) * quarter // 4 for quarter in range(4)):
            yield read_image(files[number])
        return
    reader = VideoReader(files[0])
    yield from reader.sample(0, 1)
    count = reader.count()
    for number in (count * quarter // 4 for quarter in (1, 2, 3)):
        yield from reader.sample(number, number + 1)


def _are_mattes(frames: Iterable[Frame]) -> bool:
    has_shape = False
    for frame in map(_shrink, frames):
        black, white = (frame <= _BLACK).mean(), (frame >= _WHITE).mean()
        is_sharp = black + white >= _MIN_BINARY_FRACTION and white >= _MIN_WHITE_FRACTION * (
            1 - black
        )
        if not _is_grey(frame) or not (is_sharp or black > 0.99):
            return False
        has_shape |= bool(black > 0 and white > 0)
    return has_shape


def _shrink(frame: Frame) -> Frame:
    every = max(1, min(frame.shape[:2]) // 64)
    return frame[::every, ::every]


def _is_grey(frame: Frame) -> bool:
    return bool(np.all(np.ptp(frame, axis=2) <= _TINT))
