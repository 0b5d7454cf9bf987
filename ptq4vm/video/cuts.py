"""Cuts between shots: detected in the frames, or read from a file."""

import csv
import json
import re
import warnings
from collections import deque
from collections.abc import Callable, Collection, Iterable
from fractions import Fraction
from functools import cached_property
from itertools import count, pairwise
from pathlib import Path
from typing import Any, Literal

import cv2
import numpy as np
from numpy.typing import NDArray

from ptq4vm.errors import PTQ4VMError, SourceError, reason
from ptq4vm.utils.files import decode_text
from ptq4vm.video.frames import Frame

CutTest = Callable[[Frame], bool]
"""Function called with each frame of a video in order; True if the frame begins a new shot."""
Cuts = Literal["auto", "off"] | Collection[int] | CutTest
"""Detected by :class:`CutDetector`, none, at the given frame numbers (from 0), or by a function."""

MEMORY = 8
"""Number of last steps between frames from which a shot's activity is estimated."""
_SIDE = 64
"""Height and width to which frames are scaled down."""
_SAMPLED = 256
"""Rows or columns, whichever are fewer, that are read of a frame."""

# Thresholds of the three tests, as CutDetector describes them.
_DIFFERENCE = 5.0
_HISTOGRAM = 0.09
_UNEXPLAINED = 0.2
_ABOVE_ACTIVITY = 2.0
_EARLIER = 4

# Flashes: hardly a pixel becomes darker, or half of the frame becomes white.
_ONE_SIDED = 0.05
_NOISE = 8
_SURE = 0.5
_WHITE = 250
_WASHED_OUT = 0.5
_FLASH_FRAMES = 3

_OTHER_COLORS = 0.3
"""Least change of colors between photographs of different things."""
_START = "start frame"
"""Column of PySceneDetect's table."""
_TOLERANCE = Fraction(1, 2000)
"""Seconds; cut times in files are rounded to milliseconds."""


class CutDetector:
    """Online cut detector: a new shot is detected at its first frame, from earlier frames only.

    Frames are downscaled to 64×64 RGB. A new shot begins where a frame differs from the last one

    1. by a mean absolute difference of at least 5 of 255 and at least twice the median of the last
       eight steps,
    2. by 0.09 of its colors: half the L1 distance of 8×8×8-bin RGB histograms, and
    3. in spatial structure: the share of a color channel's variance not explained by that
       channel's values at the same positions of the last frame (1 − correlation ratio, the lesser
       of both directions) is at least 0.2 and at least twice the median of the last eight steps;
       at least 0.5 where hardly a pixel becomes darker, as in a flash.

    The first test is PySceneDetect's content detector, with a threshold relative to the running
    activity as in its adaptive detector. Motion and pans keep the colors (2), and lighting changes
    keep the spatial structure, whatever their tone curve (3). Flashes that wash out half of a frame
    are ignored for up to three frames. A frame must also differ from the four frames before the
    last one, so that a return to one of them is not a cut. No cut is found within a shot's first
    two steps, which estimate its activity.

    References:
        B. Castellano, PySceneDetect: ContentDetector and AdaptiveDetector (scenedetect.com).
        A. Roche et al., "The correlation ratio as a new similarity measure", MICCAI 1998.
    """

    def __init__(self) -> None:
        self._views: deque[_View] = deque(maxlen=MEMORY + 1)
        self._differences: deque[float] = deque(maxlen=MEMORY)
        self._washed_out = 0

    def __call__(self, frame: Frame) -> bool:
        """Return whether a new shot begins with this frame, (H, W, 3) uint8 RGB."""
        view = _View(frame)
        last = self._views[-1] if self._views else view
        if view.white - last.white > _WASHED_OUT and self._washed_out < _FLASH_FRAMES:
            self._washed_out += 1
            return False
        self._washed_out = 0
        is_cut = self._begins_shot(view)
        if is_cut:
            self._views.clear()
            self._differences.clear()
        elif self._views:
            self._differences.append(view.difference(last))
        self._views.append(view)
        return is_cut

    def _begins_shot(self, view: _View) -> bool:
        if len(self._differences) < 2:
            return False
        newest_first = list(reversed(self._views))
        others = newest_first[: _EARLIER + 1]
        least_difference = max(_DIFFERENCE, _ABOVE_ACTIVITY * float(np.median(self._differences)))
        for other in others:
            if view.difference(other) < least_difference or view.recoloring(other) < _HISTOGRAM:
                return False
        # Computed last, since it is the most expensive test.
        steps = [after.unexplained(before) for before, after in pairwise(self._views)]
        least_unexplained = max(_UNEXPLAINED, _ABOVE_ACTIVITY * float(np.median(steps)))
        for other in others:
            may_be_flash = view.darkening(other) < _ONE_SIDED
            least = max(least_unexplained, _SURE) if may_be_flash else least_unexplained
            if view.unexplained(other) < least:
                return False
        return True


def show_other_things(before: Frame, after: Frame) -> bool:
    """Return whether two images have hardly anything in common, as photographs.

    Frames of a shot have, even two seconds apart.
    """
    first, second = _View(before), _View(after)
    return second.recoloring(first) >= _OTHER_COLORS and second.unexplained(first) >= _SURE


class _View:
    """Features of a frame for comparison."""

    def __init__(self, frame: Frame) -> None:
        # Subsample large frames: averaging all pixels would dominate the run time.
        every = max(1, min(frame.shape[:2]) // _SAMPLED)
        # As pixels of three bytes, which are copied faster than single bytes.
        pixels = np.ascontiguousarray(frame).view("V3")
        sampled = pixels[::every, ::every].copy().view(np.uint8)
        small = cv2.resize(sampled, (_SIDE, _SIDE), interpolation=cv2.INTER_AREA)
        self.pixels = small.reshape(-1, 3).astype(np.float32)
        self.white = float((self.pixels.min(1) >= _WHITE).mean())

    @cached_property
    def histogram(self) -> np.ndarray:
        """Shares of pixels in 8×8×8 RGB bins."""
        pixels = [self.pixels[:, None]]
        return cv2.calcHist(pixels, [0, 1, 2], None, [8] * 3, [0, 256] * 3) / _SIDE**2

    def difference(self, other: _View) -> float:
        """Return the mean absolute difference in 0…255."""
        return float(np.abs(self.pixels - other.pixels).mean())

    def recoloring(self, other: _View) -> float:
        """Return half the L1 distance of the histograms: the share of pixels to recolor."""
        return float(np.abs(self.histogram - other.histogram).sum() / 2)

    def darkening(self, other: _View) -> float:
        """Return the share of pixels that are darker than the other's by more than noise."""
        return float((self.pixels.mean(1) < other.pixels.mean(1) - _NOISE).mean())

    def unexplained(self, other: _View) -> float:
        """Return the share of variance not explained by the other, maximal over channels."""
        shares = []
        for channel, other_channel in zip(self.pixels.T, other.pixels.T, strict=True):
            share = _unexplained(channel, by=other_channel)
            other_share = _unexplained(other_channel, by=channel)
            shares.append(min(share, other_share))
        return max(shares)


def _unexplained(channel: NDArray[np.float32], by: NDArray[np.float32], bins: int = 32) -> float:
    """Return the share of variance within pixels of equal ``by``; 0 for a plain picture."""
    total = float(channel.var(dtype=np.float64))
    if total < 4:  # a plain picture with the noise of a codec
        return 0.0
    place = (by * (bins / 256)).astype(np.int64)
    counts = np.bincount(place, minlength=bins)
    means = np.bincount(place, channel, minlength=bins) / np.maximum(counts, 1)
    explained = (counts * (means - channel.mean(dtype=np.float64)) ** 2).sum() / channel.size
    return 1 - float(explained) / total


def find_cuts(frames: Iterable[Frame]) -> list[int]:
    """Return the numbers of the frames that begin new shots; frame 0 is not one."""
    is_cut = CutDetector()
    return [number for number, frame in enumerate(frames) if is_cut(frame)]


def cut_test(cuts: Cuts) -> CutTest:
    """Return the test function for a choice of cuts; raise a PTQ4VMError if it is invalid."""
    if callable(cuts):
        return cuts
    if isinstance(cuts, str):
        if cuts not in ("auto", "off"):
            raise PTQ4VMError(
                f"Expected cuts to be auto, off or numbers of frames, got {cuts!r}. Choose one of "
                "those."
            )
        return CutDetector() if cuts == "auto" else lambda frame: False
    numbers = count()
    starts = frozenset(cuts) - {0}
    return lambda frame: next(numbers) in starts


class CutList:
    """Known cuts.

    Args:
        frames: Numbers of the frames that begin shots, counted from 0.
        times: Times of cuts in seconds from the first frame; a shot begins with the first frame at
            or after each.
    """

    def __init__(self, frames: Collection[int] = (), times: Iterable[Fraction] = ()) -> None:
        self._frames = deque(sorted(set(frames)))
        self._times = deque(sorted(set(times)))

    def __call__(self, number: int, time: Fraction, frame: Frame | None = None) -> bool:
        """Return whether this frame, called in order, is a cut; frame 0 is not."""
        is_cut = False
        while self._frames and self._frames[0] <= number:
            is_cut = self._frames.popleft() == number
        while self._times and time >= self._times[0] - _TOLERANCE:
            self._times.popleft()
            is_cut = True
        return is_cut and number > 0

    @property
    def left(self) -> int:
        """Number of cuts not reached yet."""
        return len(self._frames) + len(self._times)

    @classmethod
    def read(cls, path: str | Path) -> CutList:
        """Read a list of cuts.

        Args:
            path: Text with one cut per line, or a JSON list. Integers are frame numbers from 0;
                12.5, 12s, 1:02.5 and 1:00:02 are times. In text, # begins a comment. Or the table
                of scenes that PySceneDetect writes, whose frames count from 1.

        Raises:
            PTQ4VMError: The file can't be read, or its content is invalid.
        """
        path = Path(path)
        scenes = None
        try:
            # Only comments hold more than ASCII, so that a code page doesn't matter.
            text = decode_text(path.read_bytes(), errors="replace")
            if path.suffix.lower() == ".json":
                entries = json.loads(text)
            else:
                scenes = _scene_starts(text)
                entries = _lines(text) if scenes is None else scenes
        except (OSError, ValueError, RecursionError) as error:
            raise SourceError(
                f"Can't read cuts from {path}: {reason(error)}. Choose auto, off or a file that "
                "lists cuts.",
                path,
            ) from error
        if not isinstance(entries, list):
            raise SourceError(
                f"{path} has no JSON list of cuts, but a {type(entries).__name__}. Write a list "
                "such as [48, 96].",
                path,
            )
        cuts = [_parse(entry) for entry in entries]
        if None in cuts:
            place = cuts.index(None)
            raise SourceError(
                f"Expected cuts such as 48 (a frame), 1.5 or 1:02.5 (a time) in {path}, got "
                f"{str(entries[place])[:40]!r} as number {place + 1}. Correct the file.",
                path,
            )
        frames = [cut for cut in cuts if isinstance(cut, int)]
        times = [cut for cut in cuts if isinstance(cut, Fraction)]
        whole = [str(entry) for entry in entries if re.fullmatch(r"[0-9]+\.0+", str(entry))]
        if whole and len(whole) == len(times):
            warnings.warn(
                f"{whole[0]} in {path} is read as a time in seconds. Write frame numbers without a "
                "decimal point.",
                stacklevel=1,  # one place, so that reading the file again doesn't repeat it
            )
        # Before 0.6, PySceneDetect counted from 0, so that the first scene begins with 0.
        first = 0 if scenes is None or 0 in frames else 1
        return cls([frame - first for frame in frames], times)


def _lines(text: str) -> list[str]:
    entries = [line.partition("#")[0].strip() for line in text.splitlines()]
    return [entry for entry in entries if entry]


def _scene_starts(text: str) -> list[str] | None:
    """Return the first frames of the scenes in PySceneDetect's table; None if it is another text.

    A line with all cuts may stand before the head. Spreadsheets may have changed the separator.
    """
    lines = text.splitlines()
    head = next((at for at, line in enumerate(lines[:5]) if _START in line.lower()), None)
    if head is None:
        return None
    separator = max(",;\t", key=lines[head].count)
    titles, *rows = csv.reader(lines[head:], delimiter=separator)
    column = next(at for at, title in enumerate(titles) if _START in title.lower())
    starts = []
    for row in rows:
        if any(row) and column < len(row):
            starts.append(_whole_number(row[column].strip()))
    return starts


def _whole_number(cell: str) -> str:
    """Return a frame number as a spreadsheet may write it, such as 48.0, without the decimals."""
    # Three digits after a point or a comma may be decimals, or thousands.
    if match := re.fullmatch(r"([0-9]+)(?:[.,]00?)?", cell):
        return match[1]
    raise ValueError(f"the start frame {cell[:40]!r} needs digits only, without a separator")


def _parse(entry: Any) -> int | Fraction | None:
    """Parse a frame number or a time in seconds; None if it is neither."""
    if isinstance(entry, bool) or not isinstance(entry, int | float | str):
        return None
    text = str(entry)
    if re.fullmatch(r"[0-9]{1,12}", text, re.ASCII):
        return int(text)
    match = re.fullmatch(
        r"(?:(?:([0-9]{1,6}):)?([0-9]{1,6}):)?([0-9]{1,9}(?:\.[0-9]{1,9})?)s?", text, re.ASCII
    )
    if match is None:
        return None
    hours, minutes, seconds = (Fraction(part or 0) for part in match.groups())
    return hours * 3600 + minutes * 60 + seconds
