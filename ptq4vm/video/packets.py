"""Opening of videos, facts from their headers, and their packets in order of time."""

import contextlib
from collections.abc import Iterator
from fractions import Fraction
from itertools import islice
from pathlib import Path
from typing import Any

import av
from av.format import Flags
from av.stream import Disposition

from ptq4vm.errors import PTQ4VMError, SourceError, reason
from ptq4vm.video.archives import refuse_archive
from ptq4vm.video.frames import DEFAULT_RATE, MAX_PIXELS, require_pixels

_DEMUXERS = (
    "mov,matroska,avi,mpeg,mpegts,asf,wtv,flv,ogg,mxf,gxf,gif,nut,ivf,obu,dv,dhav,rm,h264,hevc,m4v,"
    "mpegvideo,mjpeg,yuv4mpegpipe"
)
"""FFmpeg formats in use; playlists (e.g. HLS), which open other files, are excluded."""
_FASTEST = 240
"""Frames per second above which a header's rate is measured instead: browsers write 1000."""
_MEASURED = 250
"""Number of packets by which a rate is measured."""
_OVERLAP, _LEAP = Fraction(-1, 10), 10
"""Seconds between packets of a track, outside of which another recording begins."""
_RESIZABLE = ("vp8", "vp9", "av1", "h264", "hevc")
"""Codecs of video calls, whose frames become larger or smaller with the connection."""
_ALPHA_DECODERS = {"vp8": "libvpx", "vp9": "libvpx-vp9"}
"""Decoders for WebM with alpha, which is a second picture that FFmpeg's own decoders skip."""
_PLACES = 8
"""Number of places of a video whose sizes are compared."""


def open_container(path: Path) -> Any:
    """Open a file with PyAV.

    Raises:
        av.error.FFmpegError: The file is none of the formats in use.
    """
    options = {
        "format_whitelist": _DEMUXERS,
        "protocol_whitelist": "file",
        # PyAV would invent presentation times for AVI, which are wrong with B-frames.
        "fflags": "-genpts",
    }
    # "file:" keeps FFmpeg from taking a name like "a:b.mkv" for a protocol.
    return av.open(f"file:{path}", options=options)


def is_container(path: Path) -> bool:
    """Return whether a file is a video, other than JPEG images in a row."""
    with contextlib.suppress(av.error.FFmpegError, OSError), open_container(path) as container:
        return bool(container.format.name != "mjpeg")
    return False


def find_video(container: Any) -> Any:
    """Return the video stream that players show; None if there is none.

    That is the first one by default, else the first one. Cover pictures don't count.
    """
    streams = [
        stream
        for stream in container.streams.video
        if not stream.disposition & Disposition.attached_pic
    ]
    by_default = [stream for stream in streams if stream.disposition & Disposition.default]
    return next(iter(by_default or streams), None)


@contextlib.contextmanager
def open_stream(path: Path, max_pixels: int = MAX_PIXELS) -> Iterator[tuple[Any, Any]]:
    """Open a file; yield its container and the video stream that players show.

    Raises:
        SourceError: The file is not a video, its frames are too large, or decoding it within the
            context fails.
    """
    try:
        with open_container(path) as container:
            stream = find_video(container)
            if stream is None:
                raise SourceError(f"{path} has no video stream. Name a video.", path)
            context = stream.codec_context
            if context is None:
                raise SourceError(
                    f"FFmpeg doesn't know the codec of {path}. Convert the video to .mp4 with the "
                    "software of the camera or program that wrote it.",
                    path,
                )
            require_pixels(path, context.width, context.height, max_pixels)
            # With frame threads, an error may drop intra-only frames of other threads.
            context.thread_type = "SLICE" if context.codec.intra_only else "AUTO"
            yield container, stream
    except (av.error.FFmpegError, OSError) as error:
        refuse_archive(Path(path))
        raise SourceError(
            f"Can't decode the video {path}: {reason(error)}. Copy or download it again if it was "
            "cut off. Otherwise convert it to .mp4 or .mkv with ffmpeg.",
            path,
        ) from error


def find_rate(container: Any, stream: Any) -> Fraction:
    """Return the frames per second by a video's header, or by its first packets."""
    rate = Fraction(stream.average_rate or stream.guessed_rate or DEFAULT_RATE)
    if rate <= _FASTEST:
        return rate
    packets = islice(container.demux(stream), _MEASURED)
    times = [packet.pts for packet in packets if packet.pts is not None]
    container.seek(stream.start_time or 0, stream=stream)
    length = (max(times, default=0) - min(times, default=0)) * stream.time_base
    if length == 0:
        return DEFAULT_RATE
    return Fraction((len(times) - 1) / length).limit_denominator(1001) or DEFAULT_RATE


def find_start(container: Any, stream: Any) -> Fraction:
    """Return the timestamp, in seconds, from which the times of pictures and sound are counted.

    That is the beginning of the file, or the first picture if it is less than half a frame later:
    sound often begins some milliseconds earlier.
    """
    picture = (stream.start_time or 0) * stream.time_base
    file = Fraction(container.start_time or 0, av.time_base)
    # At varying intervals, the base rate is high enough for a tick at each frame.
    half_frame = 1 / Fraction(2 * (stream.base_rate or DEFAULT_RATE))
    return picture if picture - file < half_frame else file


def find_time(packet: Any) -> Fraction | None:
    """Return the time of a packet in seconds, by the file's clock; None if it has none."""
    ticks = packet.dts if packet.pts is None else packet.pts
    return None if ticks is None else ticks * packet.time_base


def may_leap(container: Any) -> bool:
    """Return whether a format, such as MPEG-TS, allows recordings to be put one after another."""
    return bool(container.format.flags & Flags.ts_discont.value)


def has_steady_clock(container: Any, stream: Any) -> bool:
    """Return whether each packet has a time, and no other recording begins within the file.

    Else frames may have other times after seeking. The whole file is read.
    """
    last = None
    for packet in container.demux(stream):
        if packet.size == 0:
            continue
        if packet.pts is None or packet.dts is None:
            return False
        if last is not None and not 0 <= (packet.dts - last) * stream.time_base <= _LEAP:
            return False
        last = packet.dts
    return True


def read_packets(container: Any, *streams: Any) -> Iterator[Any]:
    """Yield the packets of at least these streams, by default of all, with times that only grow.

    Where recordings were put one after another, the clock of each is set to the end of the one
    before, for all tracks alike, as the ffmpeg command does.
    """
    if not may_leap(container):
        yield from _demux(container, *streams)
        return
    newest = Fraction(0)
    clocks: dict[int, tuple[Fraction, Fraction]] = {}  # by track: correction, end of last packet
    for packet in _demux(container):
        if packet.dts is None or packet.stream.type not in ("audio", "video"):
            yield packet
            continue
        time = packet.dts * packet.time_base
        correction, end = clocks.get(packet.stream_index, (newest, time + newest))
        if not _OVERLAP <= time + correction - end <= _LEAP:
            if correction == newest:  # else another track has met the new recording before
                newest += end - (time + correction)
            correction = newest
        length = (packet.duration or 0) * packet.time_base
        clocks[packet.stream_index] = correction, time + correction + length
        ticks = round(correction / packet.time_base)
        packet.dts += ticks
        if packet.pts is not None:
            packet.pts += ticks
        yield packet


def _demux(container: Any, *streams: Any) -> Iterator[Any]:
    # PyAV raises an IndexError at the end if a track has begun in the middle of the file.
    with contextlib.suppress(IndexError):
        yield from container.demux(*streams)


def sample_keyframes(container: Any, stream: Any) -> Iterator[Any]:
    """Yield some keyframes of a video that may be a broadcast or a call; others keep one size."""
    codec = stream.codec_context.codec.canonical_name
    if codec not in _RESIZABLE and not may_leap(container):
        return
    stream.codec_context.skip_frame = "NONKEY"
    if not container.duration:  # as browsers record
        for packet in _demux(container, stream):
            with contextlib.suppress(av.error.FFmpegError):
                yield from packet.decode()
        return
    seen = {stream.start_time}  # in a short clip, many places lead to the same keyframe
    for place in range(1, _PLACES):
        with contextlib.suppress(av.error.FFmpegError):
            container.seek((container.start_time or 0) + place * container.duration // _PLACES)
            keyframes = (packet for packet in _demux(container, stream) if packet.is_keyframe)
            packet = next(keyframes, None)
            if packet is not None and (packet.pts is None or packet.pts not in seen):
                seen.add(packet.pts)
                yield from packet.decode() or stream.decode(None)  # which may hold the frame back


def open_alpha_decoder(stream: Any) -> Any:
    """Return the decoder for WebM with alpha; None for other streams, which need no other.

    Raises:
        PTQ4VMError: PyAV lacks it.
    """
    name = _ALPHA_DECODERS.get(stream.codec_context.codec.canonical_name)
    tags = {tag.lower(): value for tag, value in stream.metadata.items()}
    if name is None or tags.get("alpha_mode") != "1":
        return None
    if name not in av.codecs_available:
        raise PTQ4VMError(
            "This build of PyAV can't read the alpha of WebM, since it lacks libvpx. Install the "
            "one from PyPI: pip install --force-reinstall --only-binary av av"
        )
    return av.CodecContext.create(name, "r")


def find_timecode(container: Any, stream: Any) -> str | None:
    """Return the timecode of the picture, of the file, or of a track of its own."""
    for place in (stream, container, *container.streams):
        for tag, value in place.metadata.items():
            if tag.lower() == "timecode":  # in capitals in Matroska
                return str(value)
    return None


def find_recording_date(container: Any) -> str | None:
    """Return date and time of the recording; None if the file doesn't tell."""
    for tag in ("com.apple.quicktime.creationdate", "creation_time"):  # others change the second
        if tag in container.metadata:
            return str(container.metadata[tag])
    return None
