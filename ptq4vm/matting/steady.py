"""Working size of a model that has to keep up with a camera."""

import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from statistics import median
from typing import Any

import cv2
import numpy as np

from ptq4vm.matting.runtimes.model import ExportedModel, OpenedModel, State
from ptq4vm.video.frames import Frame

SIDES = (192, 256, 320, 384, 448, 512)
"""Working sizes to choose from, as the longer side in pixels. Larger is slower and sharper."""
_SHARP, _SLOWEST = 256, 1 / 20
"""Preferred minimum side, and its time limit per frame in seconds. 192 nearly doubles the error."""
_REFINER = 0.15
"""Work on the full frame takes as long as the model's body at this downsample ratio (measured)."""
_LATE, _ROOM = 1.15, 0.85
"""Frame times in camera intervals: the limit for being late, and the budget of a new side."""
_PATIENCE, _LONGEST = 2.0, 60.0
"""Initial and maximum wait in seconds before a larger side is tried."""
_FADE = 10
"""Frames over which alpha fades after a change of the working size."""
_FEWEST = 5
"""The median time is taken over the last second, and over at least this many frames."""


class SideChooser:
    """Chooses the working size (its longer side) from the measured time per frame.

    The side begins at 256 pixels. It grows by one step after two seconds with enough spare time,
    and shrinks after a second of late frames. After each failed attempt to grow, the next attempt
    waits four times as long. Above 256 pixels, the camera's rate matters more than sharpness. The
    side is smaller only where 256 pixels give less than 20 frames a second.

    Args:
        longer: longer side of the frames.
        interval: seconds between two frames of the camera.
    """

    def __init__(self, longer: int, interval: float) -> None:
        self._sides = sorted({min(side, longer) for side in SIDES})
        self._longer, self._interval = longer, interval
        self.side = min(_SHARP, longer)
        self._patience = _PATIENCE
        self._has_grown = False
        self._recent: deque[float] = deque()
        self._elapsed = 0.0

    def add(self, seconds: float) -> int:
        """Record a frame's time at the current side; return the side to switch to."""
        self._recent.append(seconds)
        self._elapsed += max(seconds, self._interval)
        while len(self._recent) > max(_FEWEST, 1 / max(seconds, self._interval)):
            self._recent.popleft()
        if len(self._recent) < _FEWEST or self._elapsed < 1:
            return self.side
        typical = median(self._recent)
        in_time = [side for side in self._sides if self._is_in_time(side, typical)]
        larger = [side for side in in_time if side > self.side]
        if typical > self._limit(self.side, _LATE) and self.side > self._sides[0]:
            was_wrong = self._has_grown and self._elapsed < _LONGEST
            self._patience = min(4 * self._patience, _LONGEST) if was_wrong else _PATIENCE
            self._change(max(in_time, default=self._sides[0]))
        elif larger and self._elapsed > self._patience:
            self._change(larger[0])
        return self.side

    def _limit(self, side: int, intervals: float) -> float:
        """Return the seconds that a frame may take at a side."""
        return max(intervals * self._interval, _SLOWEST if side <= _SHARP else 0)

    def _is_in_time(self, side: int, typical: float) -> bool:
        seconds = self._estimate(side, typical)
        if self.side < side <= _SHARP:  # with a margin, so that the side doesn't go back and forth
            seconds *= 1.1
        return seconds < self._limit(side, _ROOM)

    def _estimate(self, side: int, typical: float) -> float:
        """Return the time of a frame at another side."""
        constant = (_REFINER * self._longer) ** 2
        return typical * (side**2 + constant) / (self.side**2 + constant)

    def _change(self, side: int) -> None:
        self._has_grown = side > self.side
        self.side, self._elapsed = side, 0.0
        self._recent.clear()


class SteadyModel:
    """Frame function of an exported model, whose working size keeps up with a camera.

    It computes alpha alone, since the foreground color takes as long as two steps of the size.

    Args:
        model: model for any downsample ratio.
        size: height and width of the frames.
        threads: as for :meth:`ExportedModel.open`.
        interval: seconds between two frames of the camera.
    """

    def __init__(
        self, model: ExportedModel, size: tuple[int, int], threads: int | None, interval: float
    ) -> None:
        self._model, self._size, self._threads = model, size, threads
        self._chooser = SideChooser(max(size), interval)
        self._pool = ThreadPoolExecutor(1)
        self.side = self._chooser.side
        """Longer side at which the model works."""
        # All stay open: a smaller side is needed when the machine has no time to open it.
        self._opened = {self.side: self._pool.submit(self._open, self.side)}
        self._opened[self.side].result()
        self._fading = 0
        self._difference: Any = None

    def _open(self, side: int) -> OpenedModel:
        return self._model.open(self._size, side / max(self._size), "alpha", self._threads)

    def __call__(self, frame: Frame, state: State | None) -> tuple[Frame, Frame, State]:
        """Matte a frame. A new size is opened in the background, so that no frame waits."""
        start = time.perf_counter()
        fgr, pha, state = self._opened[self.side].result()(frame, state)
        if self._chooser.side == self.side:
            self._chooser.add(time.perf_counter() - start)
        if self._fading:
            share = self._fading / (_FADE + 1)
            pha = np.asarray(cv2.addWeighted(pha, 1, self._difference, share, 0, dtype=cv2.CV_8U))
            self._fading -= 1
        side = self._chooser.side
        if side not in self._opened:
            self._opened[side] = self._pool.submit(self._open, side)
        if side != self.side and self._opened[side].done():
            # Sizes may disagree about a hand or an arm, which would vanish from one frame to the
            # next. Only this frame is matted at both: the machine may be too busy for more.
            opened = self._opened[side].result()
            _, new_pha, state = opened(frame, resize_state(state, opened.state_shapes))
            self.side, self._fading = side, _FADE
            self._difference = pha.astype(np.int16) - new_pha
        return fgr, pha, state

    def close(self) -> None:
        """Stop opening models."""
        self._pool.shutdown(wait=False, cancel_futures=True)


def resize_state(state: Sequence[Any], shapes: Sequence[tuple[int, ...]]) -> list[Any]:
    """Resize recurrent states (1, C, H, W) to new heights and widths.

    After a change of the working size, resized states disturb the mattes less than empty states do.
    """
    resized = []
    for values, (_, channels, height, width) in zip(state, shapes, strict=True):
        image = cv2.resize(np.ascontiguousarray(values[0].transpose(1, 2, 0)), (width, height))
        resized.append(image.reshape(height, width, channels).transpose(2, 0, 1)[None])
    return resized
