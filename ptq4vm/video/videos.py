"""Video writer, and the choice of reader and writer by path."""

import contextlib
import os
import re
from collections.abc import Iterator, Sequence
from fractions import Fraction
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
from av.bitstream import BitStreamFilterContext

from ptq4vm.errors import OutputError, SourceError, reason, remedy
from ptq4vm.utils.overwrite import require_not_inputs
from ptq4vm.video.frames import DEFAULT_RATE, MAX_PIXELS, Frame, FrameReader, FrameWriter
from ptq4vm.video.images import (
    FolderWriter,
    ImageReader,
    ImageWriter,
    holds_image,
    read_mark,
    require_supported,
)
from ptq4vm.video.packets import open_container, open_stream
from ptq4vm.video.pictures import BT709, to_yuv420
from ptq4vm.video.reader import VideoReader
from ptq4vm.video.sound import Sound

JOB = "ptq4vm "
"""Start of the comment by which a job finds its finished outputs."""
_CONTAINERS = {".mp4": "mp4", ".mkv": "matroska", ".webm": "webm", ".mov": "mov"}
_IMAGES = (".png", ".jpg", ".jpeg", ".webp", ".tif", ".tiff", ".bmp")
_WITH_ALPHA = (".mov", ".webm", ".png")
_AS_ENCODED = "h264_mp4toannexb,filter_units=remove_types=7-8"
"""FFmpeg's filters that make H.264 in a container what the encoder wrote.

Parameter sets, of types 7 and 8, are in the file's head alone.
"""
_LIMITED_RANGE = 1  # FFmpeg's AVCOL_RANGE_MPEG
_TICKS = 120_000
"""Ticks per second of a video's clock.

Frame periods at 24, 25, 30, 50, 60 frames per second, and 1000/1001 of those, are whole ticks.
"""
_CLOCKED = ("mp4", "mov")
"""Containers with an index, and a clock of their own for the beginning, usually in milliseconds."""
_JITTER = Fraction(1, 1000)
"""Seconds by which containers round times. So close to the constant rate, times are made steady."""
_ROUNDED = Fraction(1, 100)
"""Seconds by which the end of a last frame may differ from the frame rate by rounding."""


def open_frames(
    path: str | Path, strict: bool = False, max_pixels: int = MAX_PIXELS
) -> FrameReader:
    """Open a video, a folder of images (natural order) or one image for reading.

    The reader tells size, frame rate and number of frames at once: :class:`FrameReader`.

    Args:
        path: Path of the source.
        strict: Raise at a video frame that can't be decoded, instead of repeating the previous one,
            and at the end of a file that was cut off.
        max_pixels: Number of pixels above which frames are refused before they are decoded.

    Raises:
        SourceError: Nothing exists at ``path``, or it can't be read as frames.
    """
    path = Path(path)
    if not path.exists():
        raise SourceError(
            f"{path} does not exist. Give the path of a video, an image or a folder of images.",
            path,
        )
    require_supported(path)
    if path.is_dir() or holds_image(path):
        return ImageReader(path, max_pixels=max_pixels)
    return VideoReader(path, strict, max_pixels)


def is_folder(output: str | Path) -> bool:
    """Return whether an output is a folder: by a slash at its end, as it is there, or by name."""
    path = Path(output)
    return str(output).endswith(("/", os.sep)) or path.is_dir() or not path.suffix


def require_output(path: str | Path, alpha: bool = False) -> None:
    """Raise a PTQ4VMError if :func:`open_writer` doesn't know the format, or not with alpha."""
    suffix = Path(path).suffix.lower()
    if is_folder(path):
        return
    if suffix not in (*_CONTAINERS, *_IMAGES):
        raise OutputError(
            f"Can't write {path}. Name a video ({', '.join(_CONTAINERS)}), an image "
            f"({', '.join(_IMAGES)}), or a folder for PNGs, with a slash at its end.",
            path,
        )
    if alpha and suffix not in _WITH_ALPHA:
        raise OutputError(
            f"{path} can't hold alpha. Write {', '.join(_WITH_ALPHA)} or a folder.", path
        )


def open_writer(
    path: str | Path,
    size: tuple[int, int],
    rate: Fraction = DEFAULT_RATE,
    alpha: bool = False,
    sound: str | Path | None = None,
    pixel_aspect: Fraction = Fraction(1),
    names: Sequence[str] = (),
    timecode: str | None = None,
    first: int = 0,
    comment: str | None = None,
    recorded: str | None = None,
    overwrite: bool = False,
) -> FrameWriter:
    """Open a writer by suffix: a video, a folder of PNGs (none, or a slash) or one image.

    Args:
        path: Target; written atomically when the writer is closed. Videos are .mp4, .mkv, .webm or
            .mov.
        size: (height, width) of the frames.
        rate: Frames per second of a video.
        alpha: Frames have four channels. Videos with alpha are .mov (ProRes 4444) or .webm (VP9).
        sound: Video whose sound an output video has; encoded again only if players need that.
        pixel_aspect: Width of a pixel as a multiple of its height, stored in a video.
        names: Names of the frames in a folder, without suffix; numbers if not given.
        timecode: Label of a video's first frame, such as 10:11:12:13.
        first: Number of the first frame, for a part of a video; see :meth:`FrameWriter.append`.
        comment: Text that is stored in a video or a folder, for :func:`read_comment`.
        recorded: Date and time of a video's recording, as :attr:`FrameReader.recorded` has it.
        overwrite: Replace a file that ptq4vm didn't write. A folder with such files always stays.

    Raises:
        PTQ4VMError: The suffix is unknown, the format can't hold alpha or the sound, or the target
            can't be written, is the source of the sound, or is the user's.
    """
    sound = None if sound is None else Path(sound)
    require_output(path, alpha)
    require_not_inputs([path], [sound])
    if is_folder(path):  # perhaps by a slash, which a Path doesn't keep
        return FolderWriter(Path(path), size, names, first, comment)
    path = Path(path)
    if path.suffix.lower() in _IMAGES:
        return ImageWriter(path, size, overwrite=overwrite)
    return VideoWriter(
        path,
        size,
        rate=rate,
        alpha=alpha,
        sound=sound,
        pixel_aspect=pixel_aspect,
        timecode=timecode,
        first=first,
        comment=comment,
        recorded=recorded,
        overwrite=overwrite,
    )


def read_comment(path: Path) -> str | None:
    """Return the comment that :func:`open_writer` stored at a path; None if there is none."""
    path = Path(path)
    if path.is_dir():
        return read_mark(path)
    if path.suffix.lower() not in _CONTAINERS or not path.is_file():
        return None
    with contextlib.suppress(av.error.FFmpegError, OSError), open_container(path) as container:
        for tag, value in container.metadata.items():
            if tag.lower() == "comment":  # in capitals in Matroska
                return str(value)
    return None


def has_job_comment(path: Path) -> bool:
    """Return whether a video or a folder of frames has the comment of a matting job."""
    return (read_comment(path) or "").startswith(JOB)


class VideoWriter(FrameWriter):
    """Video writer: H.264 in .mp4, .mkv and .mov, VP9 in .webm, 8-bit 4:2:0 in BT.709.

    Without x264, MPEG-4 Part 2 replaces H.264. With alpha, .mov uses ProRes 4444 (10-bit 4:4:4)
    and .webm VP9. 4:2:0 needs even sides: an odd side is padded by repeating the last row or
    column. Grey frames are encoded without chroma. The pixel aspect ratio is stored, except in
    .webm, which does not support it: frames are resized to square pixels there.
    """

    def __init__(
        self,
        path: Path,
        size: tuple[int, int],
        rate: Fraction = DEFAULT_RATE,
        alpha: bool = False,
        sound: Path | None = None,
        pixel_aspect: Fraction = Fraction(1),
        timecode: str | None = None,
        first: int = 0,
        comment: str | None = None,
        recorded: str | None = None,
        overwrite: bool = False,
    ) -> None:
        super().__init__(path, size, first, overwrite)
        # MPEG-4 stores numerator and denominator in 16 bits.
        self._rate = max(rate, Fraction(1, 1000)).limit_denominator(1001 if rate < 60 else 100)
        self._time = Fraction(-1)  # of the last frame
        self._end = Fraction(0)  # until which it is shown
        self._last: Any = None  # its packet, until its length is known
        self._sound: Sound | None = None

        container_format = _CONTAINERS[self.path.suffix.lower()]
        codec, options = _choose_codec(container_format, alpha)
        # MPEG-4's own clock is too coarse for timestamps off the frame rate.
        self._tick = 1 / self._rate if codec == "mpeg4" else Fraction(1, _TICKS)
        self._format = "yuv420p"
        if alpha:
            self._format = "yuva444p10le" if codec == "prores_ks" else "yuva420p"
        height, width = size
        if codec == "libvpx-vp9":  # .webm has no pixel aspect ratio
            width = round(width * pixel_aspect)
            pixel_aspect = Fraction(1)
        self._shown = (height, width)

        self._container = self._open_container(container_format)
        if comment is not None:
            self._container.metadata["comment"] = comment
        self._stream = self._add_stream(codec, options)
        self._stream.codec_context.sample_aspect_ratio = pixel_aspect
        if timecode is not None:
            self._stream.metadata["timecode"] = timecode
        if recorded is not None:
            self._container.metadata["creation_time"] = recorded
            self._stream.metadata["creation_time"] = recorded
        self._start_encoding(sound)

    def _open_container(self, container_format: str) -> Any:
        with self._writing():
            # FFmpeg opens the file at the first packet; fail before a frame is computed.
            self._part.touch(exist_ok=False)
        options = {}
        if container_format in _CLOCKED:
            options["movflags"] = "+faststart"  # web pages play it before it is loaded
            if self._first > 0:
                options["movie_timescale"] = str(_TICKS)
        return av.open(f"file:{self._part}", "w", format=container_format, options=options)

    def _add_stream(self, codec: str, options: dict[str, str]) -> Any:
        """Add the stream of pictures to the container."""
        try:
            stream: Any = self._container.add_stream(codec, rate=self._rate, options=options)
        except ValueError as error:  # base of PyAV's UnknownCodecError
            self._discard()
            raise OutputError(
                f"Can't write {self.path}: this PyAV has no {codec}. Write an .mp4 instead.",
                self.path,
            ) from error
        context: Any = stream.codec_context
        height, width = self._shown
        context.height = height + height % 2
        context.width = width + width % 2
        context.pix_fmt = self._format
        context.time_base = self._tick
        context.colorspace = context.color_primaries = context.color_trc = BT709
        context.color_range = _LIMITED_RANGE
        return stream

    def _start_encoding(self, sound: Path | None) -> None:
        """Write the head of the file, so that unsuitable sound fails before a frame is computed."""
        try:
            if sound is not None:
                self._sound = Sound(sound, self._container)
            self._container.start_encoding()
        except (ValueError, av.error.FFmpegError) as error:
            self._discard()
            advice = remedy(error)
            if sound is not None and isinstance(error, ValueError):
                advice = f"The sound of {sound} may be the cause: leave it out with --sound false"
            raise OutputError(
                f"Can't write {self.path}: {reason(error)}. {advice}", self.path
            ) from error

    def _write(self, frame: Frame, time: Fraction | None) -> None:
        if time is None:
            time = (self._first + self.num_frames) / self._rate
        steady = round(time * self._rate) / self._rate
        if abs(time - steady) <= _JITTER:
            time = steady
        self._place(time)
        if self._shown != self.size:
            frame = cv2.resize(frame, self._shown[::-1]).astype(np.uint8, copy=False)
        height, width = self._shown
        if height % 2 or width % 2:
            padded = cv2.copyMakeBorder(
                frame,
                top=0,
                bottom=height % 2,
                left=0,
                right=width % 2,
                borderType=cv2.BORDER_REPLICATE,
            )
            frame = np.asarray(padded)
        if self._format == "yuv420p":
            opaque = frame if frame.ndim == 2 else np.ascontiguousarray(frame[..., :3])
            picture = av.VideoFrame.from_numpy_buffer(to_yuv420(opaque), format="yuv420p")
        else:
            layout = "rgb24" if frame.shape[2] == 3 else "rgba"
            picture = av.VideoFrame.from_ndarray(np.ascontiguousarray(frame), format=layout)
            picture = picture.reformat(format=self._format, dst_colorspace=BT709)
        picture.colorspace = picture.color_primaries = picture.color_trc = BT709
        picture.color_range = _LIMITED_RANGE
        picture.pts = round(self._time / self._tick)
        picture.time_base = self._tick
        self._mux(self._stream.encode(picture))

    def _append(self, path: Path) -> None:
        with open_stream(path) as (container, stream):
            self._require_alike(path, stream.codec_context)
            for packet in _packets_as_encoded(container, stream):
                end = (packet.pts + (packet.duration or 0)) * packet.time_base
                self._place(packet.pts * packet.time_base)
                # Frames are encoded in the order in which they are shown.
                packet.pts = packet.dts = round(self._time / self._tick)
                packet.time_base = self._tick
                packet.stream = self._stream
                with self._writing():
                    self._mux([packet])
                self.show_until(end)
                self.num_frames += 1

    def _require_alike(self, path: Path, part: Any) -> None:
        """Refuse a part whose frames this file's head doesn't describe."""
        context: Any = self._stream.codec_context
        is_same_codec = part.codec.canonical_name == context.codec.canonical_name
        is_same_size = (part.height, part.width) == (context.height, context.width)
        units = re.split(rb"\x00\x00+\x01", context.extradata or b"")
        has_same_head = all(unit in (part.extradata or b"") for unit in units)
        if not (is_same_codec and is_same_size and has_same_head):
            raise OutputError(
                f"{path} is not a part of {self.path} with the same settings and the same FFmpeg. "
                "Remove it, and rerun the command.",
                path,
            )

    def _place(self, time: Fraction) -> None:
        """Set the time of the next frame; codecs require increasing ones."""
        self._time = max(time, self._time + self._tick)
        self._end = self._time + 1 / self._rate

    def show_until(self, end: Fraction) -> None:  # noqa: D102 (as described in the base class)
        # Rounded times would change a constant rate.
        if end > self._time and abs(end - self._end) >= _ROUNDED:
            self._end = end

    def _finish(self) -> None:
        self._mux(self._stream.encode(None))
        self._last.duration = round((self._end - self._time) / self._last.time_base)
        self._container.mux(self._last)
        self._mux_sound(None)
        self._container.close()
        super()._finish()

    def _mux(self, packets: list[Any]) -> None:
        """Mux packets of pictures but the last one, and the sound until then."""
        for packet in packets:
            packet.duration = 0  # until the next frame
            if self._last is not None:
                self._container.mux(self._last)
            self._last = packet
        self._mux_sound(self._time)

    def _mux_sound(self, until: Fraction | None) -> None:
        """Mux the sound until a time in seconds, or all that is left."""
        if self._sound is None:
            return
        for packet in self._sound.until(until):
            with contextlib.suppress(av.error.InvalidDataError):  # a damaged packet can't be copied
                self._container.mux(packet)

    def _discard(self) -> None:
        if self._sound is not None:
            self._sound.close()
        # Closing writes a trailer, which fails again on a full disk; the file is removed anyway.
        with contextlib.suppress(av.error.FFmpegError, OSError):
            self._container.close()
        super()._discard()


def _packets_as_encoded(container: Any, stream: Any) -> Iterator[Any]:
    """Yield the packets of a part as its encoder gave them to the container."""
    packets = (packet for packet in container.demux(stream) if packet.size)
    if stream.codec_context.name != "h264":
        yield from packets
        return
    as_encoded = BitStreamFilterContext(_AS_ENCODED, stream)
    for packet in packets:
        yield from as_encoded.filter(packet)


def _choose_codec(container_format: str, alpha: bool = False) -> tuple[str, dict[str, str]]:
    if alpha and container_format == "mov":
        return "prores_ks", {"profile": "4444"}
    if container_format == "webm":
        return "libvpx-vp9", {"crf": "20", "b": "0", "deadline": "good", "cpu-used": "4"}
    if "libx264" in av.codecs_available:
        # Visually lossless at any preset; slower ones take a quarter of the network's time. With
        # arithmetic coding the files are as small as theirs.
        return "libx264", {"crf": "17", "preset": "ultrafast", "x264-params": "cabac=1"}
    # Quantiser 2, in FFmpeg's FF_QP2LAMBDA.
    return "mpeg4", {"flags": "+qscale", "global_quality": str(2 * 118)}
