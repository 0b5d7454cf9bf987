"""Sound of a video, for the videos that are written from its frames."""

import contextlib
import warnings
from collections.abc import Iterator
from fractions import Fraction
from pathlib import Path
from typing import Any

import av
from av.audio.resampler import AudioResampler

from ptq4vm.video.packets import find_start, find_video, open_container, read_packets

_PLAYED = {"mp4": ("aac", "mp3"), "mov": ("aac", "ac3", "alac", "eac3", "mp3", "pcm")}
"""Beginnings of the names of codecs that players know in a container; any in the others.

FFmpeg also writes others to .mp4. Windows leaves Opus silent there, browsers AC-3 and ALAC, and
older players play the PCM of cameras as noise.
"""
_HIDE = ("mp4", "mov")
"""Containers that can hide sound, as those of trimmed clips do before and after it."""
_LAYOUTS = {1: "mono", 3: "3.0", 4: "quad", 5: "5.0", 6: "5.1", 7: "7.1", 8: "7.1"}
"""Layouts that AAC and Opus have, by number of channels; stereo for others."""
_BIT_RATE = 96_000
"""Bits per second of a channel."""
_GAP = "0.03"
"""Seconds without sound that become silence; timestamps of recordings vary by less."""
_CHUNK = 1024
"""Samples that are converted together. Without a number, PyAV leaves out what has the same format,
and gaps would stay."""


class Sound:
    """Packets of all sound tracks of a video, for another container.

    They are copied, or encoded as AAC or Opus if the container can't hold them or its players don't
    know them.

    Args:
        path: Video.
        target: Container to which the tracks are added.

    Raises:
        ValueError: A track can't be encoded.
    """

    def __init__(self, path: Path, target: Any) -> None:
        self._source: Any = open_container(path)
        try:
            self._tracks = self._add_tracks(path, target)
        except BaseException:
            self.close()
            raise
        self._packets = self._convert()
        self._next: Any = None

    def _add_tracks(self, path: Path, target: Any) -> dict[int, _CopiedTrack | _EncodedTrack]:
        """Add the tracks to the target, and return them by their number in the source."""
        tracks: dict[int, _CopiedTrack | _EncodedTrack] = {}
        if find_video(self._source) is None:
            return tracks
        unknown = 0
        played = _PLAYED.get(target.format.name, "")
        for track in self._source.streams.audio:
            if track.codec_context is None:
                unknown += 1
                continue
            kind = track.codec_context.name
            if kind in target.supported_codecs and kind.startswith(played):
                stream = target.add_stream_from_template(track)
                tracks[track.index] = _CopiedTrack(stream, target.format.name in _HIDE)
            else:
                stream = _add_encoder(track.codec_context, target)
                tracks[track.index] = _EncodedTrack(stream)
                warnings.warn(
                    f"{path}: its sound ({kind}) is encoded as "
                    f"{stream.codec_context.codec.canonical_name} for {Path(target.name).suffix}",
                    stacklevel=2,
                )
            for tag in ("title", "language"):
                if tag in track.metadata:
                    stream.metadata[tag] = track.metadata[tag]
        if unknown:
            warnings.warn(
                f"{path}: {unknown} of {unknown + len(tracks)} sound tracks are left out, since "
                "FFmpeg doesn't know their codec",
                stacklevel=2,
            )
        return tracks

    def until(self, seconds: Fraction | None) -> Iterator[Any]:
        """Yield the remaining packets that begin before ``seconds``; all of them for None."""
        while True:
            packet = next(self._packets, None) if self._next is None else self._next
            self._next = None
            if packet is None:
                return
            if seconds is not None and packet.pts * packet.time_base >= seconds:
                self._next = packet
                return
            yield packet

    def close(self) -> None:
        """Close the source file."""
        self._source.close()

    def _convert(self) -> Iterator[Any]:
        """Yield the packets of all tracks, with the times of the pictures."""
        if not self._tracks:
            return
        start = find_start(self._source, find_video(self._source))
        for packet in read_packets(self._source, *self._source.streams.audio):
            track = self._tracks.get(packet.stream.index)
            if track is None:
                continue
            ticks = round(start / packet.time_base)
            packet.dts = None if packet.dts is None else packet.dts - ticks
            packet.pts = packet.dts if packet.pts is None else packet.pts - ticks
            yield from track.convert(packet)


class _CopiedTrack:
    """Track whose packets are copied."""

    def __init__(self, stream: Any, hides: bool) -> None:
        self._stream, self._hides = stream, hides
        self._last: int | None = None

    def convert(self, packet: Any) -> list[Any]:
        """Return the packet for the other container; none for the last, empty one."""
        if packet.is_discard and not self._hides:
            return []
        if packet.dts is None or (self._last is not None and packet.dts <= self._last):
            return []
        self._last = packet.dts
        packet.stream = self._stream
        return [packet]


class _EncodedTrack:
    """Track that is encoded again, from time 0 and with silence in its gaps."""

    def __init__(self, stream: Any) -> None:
        self._stream = stream
        self._kind: tuple[str, str, int] | None = None
        self._resampler: Any = None
        self._samples = 0

    def convert(self, packet: Any) -> list[Any]:
        """Return the packets that are complete; with the last, empty one, all that are left."""
        frames: list[Any] = []
        with contextlib.suppress(av.error.FFmpegError):  # a damaged packet
            frames = packet.decode()
        packets = []
        for frame in frames:
            kind = frame.format.name, frame.layout.name, frame.sample_rate
            if kind != self._kind:  # broadcasts change it in the middle
                packets += self._encode(None)
                self._resampler = self._create_resampler()
                self._kind = kind
            packets += self._encode(frame)
        if packet.size == 0:
            packets += self._encode(None)
            packets += self._stream.encode(None)
        return packets

    def _create_resampler(self) -> Any:
        context = self._stream.codec_context
        return AudioResampler(
            format=context.format.name,
            layout=context.layout.name,
            rate=context.sample_rate,
            frame_size=_CHUNK,
            options={"async": "1", "min_hard_comp": _GAP, "first_pts": str(self._samples)},
        )

    def _encode(self, frame: Any) -> list[Any]:
        """Encode a frame, or what is left in the resampler for None."""
        if self._resampler is None:
            return []
        packets = []
        for converted in self._resampler.resample(frame):
            converted.pts = self._samples
            self._samples += converted.samples
            packets += self._stream.encode(converted)
        return packets


def _add_encoder(source: Any, target: Any) -> Any:
    """Add a sound track to a container that is encoded from one of another codec."""
    codec = av.Codec("libopus" if target.format.name == "webm" else "aac", "w")
    rate = source.sample_rate if source.sample_rate in (codec.audio_rates or ()) else 48_000
    stream = target.add_stream(codec.name, rate=rate)
    context = stream.codec_context
    context.layout = _LAYOUTS.get(source.layout.nb_channels, "stereo")
    context.bit_rate = _BIT_RATE * context.layout.nb_channels
    return stream
