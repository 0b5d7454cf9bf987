"""Base classes of frame readers and writers."""

import sys
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from fractions import Fraction
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple, Self

import av
import numpy as np
from numpy.typing import NDArray

from ptq4vm.errors import OutputError, PTQ4VMError, SourceError, reason, remedy
from ptq4vm.utils.files import temporary_path
from ptq4vm.utils.overwrite import check_output, require_not_inputs
from ptq4vm.video.cropping import Cropping
from ptq4vm.video.signature import is_output, sign

Frame = NDArray[np.uint8]
"""(H, W, 3) RGB; writers also accept (H, W) grey and (H, W, 4) RGB with unassociated alpha."""

DEFAULT_RATE = Fraction(25)
"""Frames per second of sources without a rate, such as folders of images."""
MAX_SIDE = 16384
"""Maximum height and width of a frame; larger values are considered errors."""
MAX_PIXELS = 2**27
"""Maximum pixels of a frame, e.g. 16384 × 8192; larger ones are rejected before decoding."""


class ShownFrame(NamedTuple):
    """Frame of a source with its time and its transparency."""

    time: Fraction
    frame: Frame
    opacity: Frame | None
    """(H, W) alpha; None if no pixel is transparent."""


def require_size(height: int, width: int) -> None:
    """Raise a PTQ4VMError if a side of a frame is not in [1, :data:`MAX_SIDE`] pixels."""
    if not (1 <= height <= MAX_SIDE and 1 <= width <= MAX_SIDE):
        raise PTQ4VMError(
            f"A frame of {height} x {width} pixels is not possible: each side has 1 to {MAX_SIDE} "
            "pixels. Give the frame size, height first."
        )


def require_pixels(path: Path, width: int, height: int, max_pixels: int) -> None:
    """Raise a SourceError if a file's frames have more pixels than allowed."""
    if width * height > max_pixels:
        raise SourceError(
            f"The frames of {path} are too large: {width}x{height}, more than {max_pixels} pixels. "
            "Scale them down.",
            path,
        )


class FrameReader(ABC):
    """Base class of frame sources, read lazily in order; each ``iter()`` restarts."""

    path: Path
    width: int
    """Pixels, of the upright picture."""
    height: int
    rate: Fraction
    """Frames per second."""
    num_frames: int | None
    """Number of frames from the source's header: an estimate for videos, None if unknown."""
    names: Sequence[str] = ()
    """Names of the frames' files without suffix, for a folder."""
    pixel_aspect = Fraction(1)
    """Width of a pixel as a multiple of its height."""
    timecode: str | None = None
    """Label of the first frame, such as 10:11:12:13, by which editing programs place a take."""
    recorded: str | None = None
    """Date and time of the recording in ISO 8601, by which photo libraries sort."""
    is_deep = False
    """True for a video in YUV with more than 8 bits."""
    transparent = False
    """True for a video whose first frame has transparent pixels."""
    cropping = Cropping()
    """Sides of the stored frames that aren't shown."""
    end: Fraction | None = None
    """Time in seconds until which the last frame is shown; known once it has been read."""

    @property
    def notes(self) -> Sequence[str]:
        """Notes on the source for the user, one line each; complete after the last frame."""
        return ()

    @abstractmethod
    def __iter__(self) -> Iterator[Frame]:
        """Yield (H, W, 3) uint8 RGB; raise :class:`PTQ4VMError` at an unreadable frame."""

    def timed(self) -> Iterator[tuple[Fraction, Frame]]:
        """Yield (time, frame); times are in seconds from the beginning of the source."""
        for number, frame in enumerate(self):
            yield number / self.rate, frame

    def count(self) -> int:
        """Count the frames."""
        return sum(1 for _ in self)

    def part_starts(self, length: int) -> list[int]:
        """Return the frames at which parts begin that can be read by :meth:`timed_between`.

        The same call returns the same frames each time. Nothing is decoded.

        Args:
            length: Least number of frames in a part; most have about as many.

        Returns:
            Numbers of frames, the first of them 0; that alone for a source that is shorter than two
            parts, or can't be read from the middle.
        """
        return [0]

    def timed_between(
        self, start: int, stop: int | None = None
    ) -> Iterator[tuple[Fraction, Frame]]:
        """Yield frames [start, stop) as :meth:`timed` does, to the end if ``stop`` is None.

        Frames of a video are numbered by their times: frame n is shown n / rate seconds after the
        first one. At varying intervals, a part may therefore have more or fewer than stop - start.
        Where both are of :meth:`part_starts`, all parts together are exactly the frames of
        :meth:`timed`.

        A reader counts damage for one iteration at a time. To read several parts at once, let each
        have a ``copy.copy(reader)``, which is quick after :meth:`part_starts`, and pass its
        :attr:`damage` to :meth:`add_damage` of the first reader, whose :attr:`notes` are then those
        of the whole source.
        """
        yield from islice(self.timed(), start, stop)

    def with_opacity(self, start: int, stop: int | None = None) -> Iterator[ShownFrame]:
        """Yield frames as :meth:`timed_between` does, each with its own alpha."""
        return (ShownFrame(time, frame, None) for time, frame in self.timed_between(start, stop))

    def sample(self, start: int, stop: int) -> Iterator[Frame]:
        """Yield one frame for each number in [start, stop), as at a constant rate."""
        return (frame for _, frame in self.timed_between(start, stop))

    @property
    def damage(self) -> dict[str, int]:
        """What :attr:`notes` say of the frames that were read, in numbers that JSON holds."""
        return {}

    def add_damage(self, damage: Mapping[str, int]) -> None:  # noqa: B027 images have none
        """Add the :attr:`damage` of another part of the source."""


class FrameWriter(ABC):
    """Base class of atomic writers of equally sized frames.

    Output goes to a temporary name next to the target; :meth:`close` renames it, :meth:`abort`
    removes it. As a context manager, the writer closes at the end and aborts at an exception.

    Args:
        path: Target; parent folders are created.
        size: (height, width) of each frame.
        first: Number of the first frame, if earlier frames of the video are written elsewhere.
        overwrite: Replace a file that ptq4vm didn't write.

    Raises:
        PTQ4VMError: The target can't be written, or is the user's.
    """

    def __init__(
        self, path: str | Path, size: tuple[int, int], first: int = 0, overwrite: bool = False
    ) -> None:
        self.path = Path(path).resolve()
        self.size = size
        self.num_frames = 0
        self._first = first
        self._overwrite = overwrite
        self._closed = False
        self._part = temporary_path(self.path)
        with self._writing():
            self.path.parent.mkdir(parents=True, exist_ok=True)
            self._check_target()
        if sys.platform == "win32" and self.path.is_file():
            self._require_closed()

    def _check_target(self) -> None:
        """Refuse to replace what is the user's."""
        check_output(self.path, self._overwrite, is_output)

    def _require_closed(self) -> None:
        """Fail before the first frame, not after the last, if a player has the target open."""
        try:
            self.path.rename(self.path)
        except OSError as error:
            raise OutputError(
                f"Can't replace {self.path}: {reason(error)}. Close the program that has it open, "
                "or name another file.",
                self.path,
            ) from error

    def write(self, frame: np.ndarray[Any, Any], time: Fraction | None = None) -> None:
        """Append one frame.

        Args:
            frame: (H, W, 3) RGB, (H, W) grey or (H, W, 4) RGB and alpha, uint8.
            time: Time in a video, in seconds from its beginning; by default from the video's rate.

        Raises:
            PTQ4VMError: The size or type is wrong, or the medium is full.
        """
        self._require_open()
        shapes = (self.size, (*self.size, 3), (*self.size, 4))
        if frame.dtype != np.uint8 or frame.shape not in shapes:
            raise OutputError(
                f"{self.path}: frame {self.num_frames} is {frame.dtype} of {frame.shape}. Give "
                f"uint8 frames of {self.size}, {(*self.size, 3)} or {(*self.size, 4)}.",
                self.path,
            )
        with self._writing():
            self._write(frame, time)
        self.num_frames += 1

    def show_until(self, end: Fraction) -> None:  # noqa: B027 images aren't shown for a time
        """Show the last frame of a video until a time in seconds, instead of by the frame rate."""

    def append(self, path: str | Path) -> None:
        """Append the frames of a finished part of a video without encoding them again.

        Either all frames of a writer come from :meth:`write`, or all from this method.

        Args:
            path: What :func:`~ptq4vm.video.open_writer` wrote with the same size, rate, alpha and
                names, and with ``first`` for the number of the part's first frame.

        Raises:
            PTQ4VMError: The part can't be read or has other settings, or the medium is full.
        """
        self._require_open()
        require_not_inputs([self.path], [path])
        with self._writing():
            self._append(Path(path))

    def _require_open(self) -> None:
        if self._closed:
            raise OutputError(
                f"{self.path} is closed, and takes no more frames. Open another writer.", self.path
            )

    def close(self) -> None:
        """Finish the output and rename it to the target.

        Raises:
            PTQ4VMError: There was no frame, or writing failed; temporary output is removed.
        """
        if self._closed:
            return
        try:
            if self.num_frames == 0:
                raise OutputError(
                    f"{self.path}: there was no frame to write. Write at least one.", self.path
                )
            with self._writing():
                self._finish()
        finally:
            self.abort()  # removes partial output after a failure; after success none is left

    def abort(self) -> None:
        """Remove the output written so far; a no-op after :meth:`close`."""
        if not self._closed:
            self._closed = True
            self._discard()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: Any) -> None:
        if kind is None:
            self.close()
        else:
            self.abort()

    @abstractmethod
    def _write(self, frame: Frame, time: Fraction | None) -> None:
        """Append a frame of valid size and type."""

    @abstractmethod
    def _append(self, path: Path) -> None:
        """Append the frames of a part, and count them."""

    def _finish(self) -> None:
        """Write buffered data, and put the output in its place."""
        sign(self._part)
        self._check_target()  # again: a file may have been put there during the work
        self._part.replace(self.path)

    def _discard(self) -> None:
        self._part.unlink(missing_ok=True)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """Say which output can't be written."""
        try:
            yield
        except (OSError, av.error.FFmpegError) as error:
            raise OutputError(
                f"Can't write {self.path}: {reason(error)}. {remedy(error)}", self.path
            ) from error
