"""Matte a video frame by frame, and write the outputs."""

import warnings
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from fractions import Fraction
from pathlib import Path
from typing import NamedTuple

import cv2
import numpy as np

from ptq4vm.matting.masks import Masks, ReadFrame
from ptq4vm.matting.outputs import Matte, MatteOutputs
from ptq4vm.matting.prefetch import prefetch
from ptq4vm.matting.runtimes.model import MatteFunction, State
from ptq4vm.video.cuts import CutDetector, CutList
from ptq4vm.video.frames import Frame, FrameReader, ShownFrame
from ptq4vm.video.sequences import are_photographs

LEAD = 32
"""Number of warm-up frames before each part of a video, for the recurrent state."""
_FADE = 16
"""Number of frames at the end of a part that cross-fade to the next part.

Two parts may disagree about an ambiguous object, such as a bag next to a person. See
docs/results.md.
"""


class _Counts(NamedTuple):
    frames: int
    """Number of frames."""
    cuts: tuple[int, ...]
    """Indices of the frames, from 0, at which the recurrent state was reset."""


class MatteReport(_Counts):
    """Result of :func:`ptq4vm.matte_video`: the tuple (frames, cuts), with notes."""

    notes: Sequence[str] = ()
    """Notes about the source for the user, such as damaged frames, one line each."""


class Part(NamedTuple):
    """Frames [start, stop) of a video, whose other parts are written separately."""

    start: int = 0
    stop: int | None = None
    """None for the end of the video."""


def matte_frames(
    model: MatteFunction, frames: Iterable[ReadFrame], joint: int | None = None
) -> Generator[Matte]:
    """Matte frames one by one, carrying the recurrent state.

    Args:
        model: model, opened for the size of the frames.
        frames: the frames.
        joint: index at which the next part begins; None for the last part. The mattes before this
            index fade to the next part, which begins with an empty state :data:`LEAD` frames early.
    """
    state: State | None = None
    next_state: State | None = None
    for number, (frame, cut, time, opacity) in enumerate(frames):
        if cut:
            state = next_state = None
        fgr, pha, state = model(frame, state)
        if joint is not None and number >= joint - LEAD:
            next_fgr, next_pha, next_state = model(frame, next_state)
            share = max(number - joint + _FADE + 1, 0) / (_FADE + 1)
            fgr, pha = _mix(fgr, next_fgr, share), _mix(pha, next_pha, share)
        if opacity is not None:
            pha = np.minimum(pha, opacity)
        yield Matte(frame[..., :3], fgr, pha, cut, time)


def _mix(first: Frame, second: Frame, share: float) -> Frame:
    """Blend two pictures, with the given weight for the second."""
    return np.asarray(cv2.addWeighted(first, 1 - share, second, share, 0), np.uint8)


def write_mattes(
    model: MatteFunction,
    reader: FrameReader,
    outputs: MatteOutputs,
    cuts: str | Path = "auto",
    progress: Callable[[int, int | None], None] | None = None,
    part: Part = Part(),  # noqa: B008  (immutable)
    comment: str | None = None,
    masks: Masks | None = None,
) -> MatteReport:
    """Matte the frames of an opened source and write the outputs.

    Args:
        model: model, opened for the size of the frames.
        reader: source; its ``notes`` are complete afterwards.
        outputs: files to write.
        cuts: frames at which the state is reset: ``auto``, ``off``, or a file as for
            :meth:`ptq4vm.video.CutList.read`. Listed cuts after the end give a warning.
        progress: callback, called with (frames done, total frames or None) after each frame.
        part: part of the source that is written.
        comment: text that is stored in the outputs, see :func:`ptq4vm.video.open_writer`.
        masks: masks for a model that takes them. If it takes only the first frame's, the model must
            have the state of the part before.

    Raises:
        PTQ4VMError: a file can't be read or written. Outputs are then removed.
    """
    start, stop = part
    lead = min(start, LEAD)
    joint = None if stop is None else lead + stop - start
    if masks is not None and masks.use == "first":
        lead, joint = 0, None
    listed = None if cuts in ("auto", "off") else CutList.read(Path(cuts))
    is_cut = listed or _cut_finder(reader, find=cuts == "auto")

    def read_frame(number: int, shown: ShownFrame) -> ReadFrame:
        time, frame, opacity = shown
        if opacity is not None:  # editors leave the colors of erased pixels in the file
            frame = np.where(opacity[..., None] > 0, frame, np.uint8(0))
        return ReadFrame(frame, is_cut(number, time, frame), time, opacity)

    def read() -> Iterator[ReadFrame]:
        # Read separately: of a damaged video, only whole parts have an exact number of frames.
        early = reader.with_opacity(start - lead, start) if lead else ()
        for number, shown in enumerate(early, start - lead):
            yield read_frame(number, shown)._replace(time=None)
        for number, shown in enumerate(reader.with_opacity(start, stop), start):
            yield read_frame(number, shown)

    frames = prefetch(read() if masks is None else masks.join(read(), start - lead), 1)
    done = 0
    cut_frames: list[int] = []
    # Reading and matting run in background threads, writing in this one. Few frames wait between
    # them: of 4K each takes 25 MB.
    with (
        outputs.writing(reader, start, comment) as write,
        closing(frames),
        closing(prefetch(matte_frames(model, frames, joint), 1)) as mattes,
    ):
        for matte in mattes:
            if matte.time is None:  # before the part
                continue
            if matte.cut:
                cut_frames.append(start + done)
            write(matte)
            done += 1
            if progress is not None:
                progress(done, reader.num_frames)
    if listed is not None and stop is None and listed.left:
        warnings.warn(
            f"{cuts} has {listed.left} cuts after the last frame, {start + done - 1}.", stacklevel=2
        )
    return MatteReport(done, tuple(cut_frames))


def _cut_finder(reader: FrameReader, find: bool) -> Callable[[int, Fraction, Frame], bool]:
    """Return a predicate of frame index, time and picture that is True at a cut."""
    if not find:
        return lambda number, time, frame: False
    if are_photographs(reader):
        warnings.warn(
            f"{reader.path}: taken for photographs, each of which is matted by itself. If they are "
            "frames of a video, add --cuts off.",
            stacklevel=3,
        )
        return lambda number, time, frame: number > 0
    detector = CutDetector()
    return lambda number, time, frame: detector(frame)
