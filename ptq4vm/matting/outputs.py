"""Output files of matting, and backgrounds of composites."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from fractions import Fraction
from pathlib import Path
from typing import Literal, NamedTuple

import cv2
import numpy as np

from ptq4vm.errors import OutputError, PTQ4VMError
from ptq4vm.settings.frames import OutputNames
from ptq4vm.utils.overwrite import check_output, require_not_inputs
from ptq4vm.video.backgrounds import Background, parse_color
from ptq4vm.video.frames import Frame, FrameReader, FrameWriter
from ptq4vm.video.images import list_frames, require_own_frames
from ptq4vm.video.reader import VideoReader
from ptq4vm.video.signature import is_output
from ptq4vm.video.videos import has_job_comment, is_folder, open_writer, require_output

BLUR = "blur"
CutoutAlpha = Literal["straight", "premultiplied"]
"""How the color of a cutout is stored: as it is, or multiplied by alpha."""
_SHRINK = 8
"""Factor by which backgrounds are reduced before they are blurred, for speed."""
_VISIBLE = 8
"""Minimum alpha (of 255) at which a cutout keeps a pixel's color. Less may reveal the room."""
_MARGIN = 4
"""Pixels around a person that get the person's color, so that scaling leaves no dark edge."""


class Matte(NamedTuple):
    """Frame with its matte, all uint8."""

    frame: Frame
    """(H, W, 3) RGB."""
    fgr: Frame
    """(H, W, 3) foreground color, RGB; the frame itself if no foreground was requested."""
    pha: Frame
    """(H, W) alpha."""
    cut: bool = False
    """True if a new shot begins at this frame, where the recurrent state was reset."""
    time: Fraction | None = None
    """Seconds from the first frame of a video."""


@dataclass(frozen=True)
class MatteOutputs:
    """Output files for the mattes of a video. Outputs that are None aren't written.

    Args:
        alpha: file for alpha: .mp4, .mkv, .webm or .mov for a video, .png, .jpg, .webp, .tif or
            .bmp for a single image; no suffix, or a slash at the end, for a folder of PNGs.
        composite: file for the composite over the background, in the same formats.
        background: #rrggbb, a color's name, path of an image or a video, or blur for the source's
            own background, blurred. green is #78ff9b, as in papers on matting.
        foreground: file for the foreground color, in the same formats.
        cutout: file for the foreground with alpha as fourth channel: .mov (ProRes 4444) or .webm
            (VP9) for a video, no suffix for a folder of PNGs, .png for a single image. Its
            transparent part is black.
        sound: copy the source's sound to composite and cutout videos; it is encoded again only if
            their format or its players can't use it.
        cutout_alpha: straight, as most editors expect, or premultiplied, for editors that expect
            colors multiplied by alpha.
        overwrite: replace files that ptq4vm didn't write. Inputs are never replaced, nor is a
            folder for frames that holds such files.
    """

    alpha: str | Path | None = None
    composite: str | Path | None = None
    background: str | Path = "green"
    foreground: str | Path | None = None
    cutout: str | Path | None = None
    sound: bool = True
    cutout_alpha: CutoutAlpha = "straight"
    overwrite: bool = False

    @property
    def paths(self) -> dict[str, str | Path]:
        """Paths of the requested outputs, by name. A path may end with a slash."""
        names = ("alpha", "composite", "foreground", "cutout")
        return {name: path for name in names if (path := getattr(self, name)) is not None}

    @property
    def needed(self) -> OutputNames:
        """Model outputs that these files need."""
        return "alpha" if self.paths.keys() == {"alpha"} else "both"

    def check(self, source: str | Path) -> None:
        """Check the paths of a job, before any work.

        Args:
            source: input of the job.

        Raises:
            PTQ4VMError: there is no output, an output can't be written, two outputs are the same,
                an output is an input, or would replace the user's files.
        """
        if not self.paths:
            raise PTQ4VMError(
                "Name a file to write: --alpha, --composite, --foreground or --cutout FILE."
            )
        written: dict[Path, str] = {}
        for name, path in self.paths.items():
            require_output(path, alpha=name == "cutout")
            if (first := written.setdefault(Path(path).resolve(), name)) != name:
                message = f"{path} is written as {first} already. Choose another file for {name}."
                raise OutputError(message, path)
        require_not_inputs(self.paths.values(), self.input_files(source))
        self.require_replaceable(keep_finished=True)

    def require_replaceable(self, keep_finished: bool = False) -> None:
        """Raise an OutputError if an output would replace the user's files.

        Args:
            keep_finished: pass outputs with a job's comment, since that job would keep them. The
                comment doesn't allow replacing them: editors copy comments into their results.
        """
        for path in self.paths.values():
            if keep_finished and has_job_comment(Path(path)):
                continue
            if is_folder(path):
                require_own_frames(Path(path))
            else:
                check_output(Path(path), self.overwrite, is_output)

    def input_files(self, source: str | Path) -> Iterator[Path]:
        """Yield the source and the background, and the frames of those that are folders."""
        yield from with_frames(source)
        is_name = isinstance(self.background, str)
        if not (is_name and (self.background == BLUR or parse_color(str(self.background)))):
            yield from with_frames(self.background)

    @contextmanager
    def writing(
        self, reader: FrameReader, first: int = 0, comment: str | None = None
    ) -> Iterator[Callable[[Matte], None]]:
        """Open all outputs for the frames of a source, and close them at the end.

        After an exception, partial outputs are removed.

        Args:
            reader: source.
            first: number of its first frame that is written.
            comment: text that is stored in the outputs.

        Yields:
            Function that writes a frame to all outputs.

        Raises:
            PTQ4VMError: an output can't be written, or the background can't be read.
        """
        size, rate = (reader.height, reader.width), reader.rate
        with ExitStack() as stack:
            writers = {
                name: stack.enter_context(self.open_writer(name, reader, first, comment))
                for name in self.paths
            }
            composite = compositor(self.background, size, rate)
            pictures: dict[str, Callable[[Matte], Frame]] = {
                "alpha": lambda matte: matte.pha,
                "composite": composite,
                "foreground": lambda matte: matte.fgr,
                "cutout": lambda matte: cut_out(matte, self.cutout_alpha),
            }

            def write(matte: Matte) -> None:
                for name, writer in writers.items():
                    writer.write(pictures[name](matte), matte.time)

            yield write
            for writer in writers.values():
                if reader.end is not None:
                    writer.show_until(reader.end)

    def open_writer(
        self, name: str, reader: FrameReader, first: int = 0, comment: str | None = None
    ) -> FrameWriter:
        """Open the writer of one output, by name; arguments and errors are those of `writing`."""
        heard = self.sound and name in ("composite", "cutout") and isinstance(reader, VideoReader)
        return open_writer(
            self.paths[name],
            (reader.height, reader.width),
            reader.rate,
            alpha=name == "cutout",
            sound=reader.path if heard else None,
            pixel_aspect=reader.pixel_aspect,
            names=reader.names,
            timecode=reader.timecode,
            first=first,
            comment=comment,
            recorded=reader.recorded,
            overwrite=self.overwrite,
        )


def with_frames(place: str | Path) -> list[Path]:
    """Return a path, and its images if it is a folder."""
    return [Path(place), *list_frames(Path(place))]


def cut_out(matte: Matte, alpha: CutoutAlpha = "straight") -> Frame:
    """Return (H, W, 4) RGBA with the background erased, since programs without alpha show it.

    Straight colors extend a few pixels beyond the person, because editors mix them in when they
    scale the picture.
    """
    foreground = np.ascontiguousarray(matte.fgr)
    if alpha == "premultiplied":
        return np.dstack([_times(foreground, matte.pha), matte.pha])
    visible = np.where(matte.pha < _VISIBLE, np.uint8(0), matte.pha)
    around = cv2.dilate(visible, np.ones((2 * _MARGIN + 1,) * 2, np.uint8))
    colors = cv2.copyTo(_mean_around(foreground, visible, _MARGIN, (3,)), around)  # black elsewhere
    cv2.copyTo(foreground, visible, colors)
    return np.dstack([colors, matte.pha])


def _times(picture: Frame, share: Frame) -> Frame:
    """Multiply colors by a uint8 factor, where 255 means 1."""
    return np.asarray(cv2.multiply(picture, cv2.merge([share] * 3), scale=1 / 255), np.uint8)


def compositor(
    background: str | Path, size: tuple[int, int], rate: Fraction
) -> Callable[[Matte], Frame]:
    """Return a function that composites a matte over a background as in :class:`MatteOutputs`.

    Arguments and errors are those of :class:`ptq4vm.video.backgrounds.Background`.
    """
    if background == BLUR:
        return lambda matte: _over(blurred_background(matte.frame, matte.pha), matte)
    source = Background(background, size, rate)
    return lambda matte: _over(source.at(matte.time or Fraction(0)), matte)


def _over(background: Frame, matte: Matte) -> Frame:
    share = np.multiply(matte.pha, np.float32(1 / 255))
    composite = cv2.blendLinear(np.ascontiguousarray(matte.fgr), background, share, 1 - share)
    return np.asarray(composite, np.uint8)


def blurred_background(frame: Frame, pha: Frame) -> Frame:
    """Blur what is behind the person, without a halo of the person's own colors.

    ``frame`` (H, W, 3) is RGB, ``pha`` (H, W) alpha.
    """
    return _mean_around(frame, 255 - pha, _SHRINK, (5, 5, 5))  # nearly a Gaussian


def _mean_around(picture: Frame, weight: Frame, shrink: int, boxes: tuple[int, ...]) -> Frame:
    """Return the mean color near each pixel.

    Args:
        picture: (H, W, 3).
        weight: (H, W) how much each pixel counts, 0 to 255.
        shrink: factor by which the picture is reduced first, for speed.
        boxes: sides of the box filters that are applied in turn to the reduced picture.
    """
    height, width = weight.shape
    small_size = (max(width // shrink, 1), max(height // shrink, 1))
    weighted = cv2.multiply(picture, cv2.merge([weight] * 3), dtype=cv2.CV_16U)
    sums = []
    for values in (weighted, 255 * weight.astype(np.uint16)):
        small = cv2.resize(values, small_size, interpolation=cv2.INTER_AREA).astype(np.float32)
        for side in boxes:
            small = np.asarray(cv2.blur(small, (side, side)), np.float32)
        sums.append(small)
    colors = cv2.convertScaleAbs(sums[0] / np.maximum(sums[1], 1)[..., None], alpha=255)
    return np.asarray(cv2.resize(colors, (width, height)), np.uint8)
