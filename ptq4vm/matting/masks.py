"""Masks of the people, for models that take one besides the frame."""

import warnings
from collections.abc import Iterable, Iterator
from fractions import Fraction
from pathlib import Path
from typing import Any, NamedTuple

import cv2
import numpy as np

from ptq4vm.errors import PTQ4VMError, SourceError
from ptq4vm.matting.runtimes.model import MatteFunction, State
from ptq4vm.settings.frames import MaskUse
from ptq4vm.video.alpha import read_alpha
from ptq4vm.video.frames import Frame, FrameReader
from ptq4vm.video.images import ImageReader, list_frames
from ptq4vm.video.videos import open_frames

_SAME_ASPECT = 0.02
"""Relative tolerance when aspect ratios are compared, to allow for rounding."""
_EXAMPLES = {
    "first": "the first frame: --mask first.png",
    "each": "each frame: --mask masks.mp4, or a folder of pictures",
}


class ReadFrame(NamedTuple):
    """Frame of a source."""

    frame: Frame
    cut: bool
    """True if a new shot begins with it."""
    time: Fraction | None = None
    opacity: Frame | None = None
    """(H, W) alpha of a source with transparent pixels. It is an upper limit for the matte."""


def check_mask(use: MaskUse | None, mask: str | Path | None) -> None:
    """Raise a PTQ4VMError if a mask is required but missing, or given but not supported."""
    if use is None and mask is not None:
        raise PTQ4VMError("This model takes no mask. Leave --mask out.")
    if use is not None and mask is None:
        raise PTQ4VMError(
            f"This model needs a mask of {_EXAMPLES[use]}. People are white in it, the rest black."
        )


class Masks:
    """Masks of a video's frames, at the size of the frames.

    Args:
        path: Picture of the first frame's mask, or a video or a folder with the mask of each frame.
            Pictures may be saved in all ways that :mod:`ptq4vm.video.alpha` reads.
        use: Which frames need a mask.
        reader: The video.

    Raises:
        PTQ4VMError: The masks can't be read, have another aspect ratio or are too few, or the first
            frame's shows nobody.
    """

    def __init__(self, path: str | Path, use: MaskUse, reader: FrameReader) -> None:
        self.use = use
        self._size = (reader.width, reader.height)
        self._masks = open_frames(Path(path))
        self._pictures = list_frames(Path(path)) if Path(path).is_dir() else [Path(path)]
        self._require_aspect(reader)
        if use == "first":
            self._first = self._read_first()
        else:
            self._require_count(reader)

    def _require_aspect(self, reader: FrameReader) -> None:
        masks = self._masks
        mask_aspect = masks.width * masks.pixel_aspect / masks.height
        stored_aspect = reader.width / reader.height
        shown_aspect = stored_aspect * reader.pixel_aspect
        differences = [abs(mask_aspect / aspect - 1) for aspect in (stored_aspect, shown_aspect)]
        if min(differences) > _SAME_ASPECT:
            raise SourceError(
                f"The mask {masks.path} has {masks.width}x{masks.height} pixels, which is another "
                f"aspect ratio than {reader.width}x{reader.height} of {reader.path.name}. Make it "
                "from a frame of this video.",
                masks.path,
            )

    def _read_first(self) -> Frame:
        """Return the mask of the first frame."""
        count = self._masks.count()
        if count != 1:
            raise SourceError(
                f"This model needs a mask of the first frame alone, and {self._masks.path} has "
                f"{count}. Name a single picture.",
                self._masks.path,
            )
        mask = next(self._read(0))
        brightest = int(np.max(mask))
        if brightest < 128:
            raise SourceError(
                f"The mask {self._masks.path} shows nobody: its brightest level is {brightest} "
                "of 255. Save people as white.",
                self._masks.path,
            )
        return mask

    def _require_count(self, reader: FrameReader) -> None:
        frames, masks = reader.count(), self._masks.count()
        if masks < frames:
            raise SourceError(
                f"This model needs a mask of each frame, and {self._masks.path} has {masks} for "
                f"the {frames} frames of {reader.path.name}. Add the missing ones.",
                self._masks.path,
            )

    def _read(self, start: int) -> Iterator[Frame]:
        """Yield the masks from ``start`` on, (H, W) uint8, at the size of the frames."""
        if isinstance(self._masks, ImageReader):
            levels = (
                np.rint(255 * read_alpha(picture, self._pictures)).astype(np.uint8)
                for picture in self._pictures[start:]
            )
        else:
            levels = (
                frame.max(-1) if opacity is None else opacity  # of a cutout, as in a picture
                for _, frame, opacity in self._masks.with_opacity(start)
            )
        for mask in levels:
            yield np.asarray(cv2.resize(mask, self._size, interpolation=cv2.INTER_AREA))

    def join(self, frames: Iterable[ReadFrame], start: int) -> Iterator[ReadFrame]:
        """Yield frames with their masks as fourth channel.

        Args:
            frames: Successive frames of the video.
            start: Index of the first frame.
        """
        masks = self._between(start)
        for number, (frame, cut, time, opacity) in enumerate(frames, start):
            mask = next(masks, None)
            if mask is None:
                path = self._masks.path
                raise SourceError(f"{path} has no mask of frame {number}. Add it.", path)
            if cut and self.use == "first":
                warnings.warn(
                    f"The video has a cut at frame {number}, after which the model may lose whom "
                    "the mask shows. Split the video there, and give each shot its own mask.",
                    stacklevel=2,
                )
                cut = False  # an empty state would forget the mask
            yield ReadFrame(np.dstack([frame, mask]), cut, time, opacity)

    def _between(self, start: int) -> Iterator[Frame]:
        """Yield the masks of the frames from ``start`` on."""
        if self.use == "each":
            yield from self._read(start)
            return
        if start == 0:
            yield self._first
        empty = np.zeros_like(self._first)
        while True:
            yield empty


class Resumed:
    """Matte function that starts from a given state, and remembers its last state.

    Args:
        model: Opened model.
        state: State before the first frame; None for an empty one.
    """

    def __init__(self, model: MatteFunction, state: State | None) -> None:
        self._model = model
        self.state: Any = state

    def __call__(self, frame: Frame, state: State | None) -> tuple[Frame, Frame, State]:
        """Return foreground, alpha and the new state."""
        fgr, pha, self.state = self._model(frame, self.state if state is None else state)
        return fgr, pha, self.state
