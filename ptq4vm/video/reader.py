"""Video reader: the frames and times that FFmpeg decodes."""

import math
from collections.abc import Iterator, Mapping
from fractions import Fraction
from itertools import chain
from pathlib import Path
from typing import Any

import av

from ptq4vm.errors import SourceError
from ptq4vm.video.cropping import find_cropping
from ptq4vm.video.frames import MAX_PIXELS, Frame, FrameReader, ShownFrame, require_pixels
from ptq4vm.video.interlacing import TimedFrame, deinterlace
from ptq4vm.video.packets import (
    find_rate,
    find_recording_date,
    find_start,
    find_time,
    find_timecode,
    has_steady_clock,
    may_leap,
    open_alpha_decoder,
    open_stream,
    read_packets,
    sample_keyframes,
)
from ptq4vm.video.pictures import (
    HLG,
    PQ,
    display_matrix,
    fit_within,
    is_deep,
    swaps_sides,
    to_opacity,
    to_rgb,
)

_MAX_PIXEL_ASPECT = 100
"""Frames are stretched to square pixels, so a damaged header could take all memory."""
_ENDS_WITHIN = Fraction(1, 10)
"""Tolerance in seconds between the end of an undamaged file and its container's duration."""
_EARLIER = 8
"""Least number of frames between the keyframe where decoding begins and the first frame used."""
_DELAY = 32
"""Number of frames within which a decoder reports a damaged one, with reordering and threads."""
_LONGEST_LOSS = 10
"""Seconds of damage above which the time after it is taken as damaged too."""


class VideoReader(FrameReader):
    """Reader of the pictures that players show: upright, deinterlaced, in SDR and at one size.

    Of several video streams it takes the default one, and of its frames the part that the container
    shows. FFmpeg decides on frames and times. Where it reports damage and a frame is missing, the
    previous frame is repeated. If the size changes, frames are scaled to the largest size that is
    found at a few places.

    Frames are numbered by their times: frame n is shown n / rate seconds after the first one. At a
    constant rate these are the frames in order.

    Args:
        path: Regular file.
        strict: Raise at a damaged frame and at the end of a truncated file. Otherwise
            :attr:`notes` has a line about each.
        max_pixels: Number of pixels above which frames are refused.

    Raises:
        SourceError: The file is not a video, it has no frames, or frames are too large.
    """

    def __init__(self, path: Path, strict: bool = False, max_pixels: int = MAX_PIXELS) -> None:
        self.path = path
        self.strict = strict
        self.concealed = 0
        self.cut_off = False
        self.scaled = False
        if not path.is_file():
            raise SourceError(
                f"{path} is not a regular file, but a pipe or a device. Save the video as a file.",
                path,
            )
        with open_stream(path, max_pixels) as (container, stream):
            stream.codec_context.thread_count = 1  # more would decode more frames than needed
            self._origin = find_start(container, stream)
            self.rate = find_rate(container, stream)
            self.cropping = find_cropping(stream)
            first = self._read_first_frame(container, stream)
            self.transparent = to_opacity(first, self.cropping) is not None
            self.is_deep = is_deep(first)
            self.transfer = int(stream.codec_context.color_trc or 0)
            self.pixel_aspect = Fraction(stream.sample_aspect_ratio or 1)
            if max(self.pixel_aspect, 1 / self.pixel_aspect) > _MAX_PIXEL_ASPECT:
                raise SourceError(
                    f"{path} claims a pixel aspect ratio of {self.pixel_aspect}. Correct it with "
                    "FFmpeg's filter setsar.",
                    path,
                )
            if swaps_sides(display_matrix(first)):
                self.pixel_aspect = 1 / self.pixel_aspect
            self.timecode = find_timecode(container, stream)
            self.recorded = find_recording_date(container)
            duration = Fraction(container.duration or 0, av.time_base)
            if stream.duration:
                duration = stream.duration * stream.time_base
            self.num_frames = round(duration * self.rate) or stream.frames or None
            frames = chain([first], sample_keyframes(container, stream))
            self.height, self.width = max(map(self._shown_size, frames), key=math.prod)
            require_pixels(path, self.width, self.height, max_pixels)

    def _read_first_frame(self, container: Any, stream: Any) -> Any:
        """Return the first frame, and set its time, whether it is interlaced, and the rate."""
        frames = self._decode(container, stream)
        first, self._first, _ = next(frames, (None, Fraction(0), False))
        if first is None:
            raise SourceError(f"The video {self.path} has no frames. Name another.", self.path)
        self.interlaced = bool(first.interlaced_frame)
        if self.interlaced:
            _, second, _ = next(frames, (None, self._first, False))
            if round((second - self._first) * self.rate) == 2:
                self.rate /= 2  # the header counts fields
        return first

    @property
    def damage(self) -> dict[str, int]:
        """Concealed frames, and whether the file was cut off and frames were scaled."""
        return {
            "concealed": self.concealed,
            "cut_off": int(self.cut_off),
            "scaled": int(self.scaled),
        }

    def add_damage(self, damage: Mapping[str, int]) -> None:
        """Add the :attr:`damage` of another part of the video."""
        self.concealed += damage["concealed"]
        self.cut_off |= bool(damage["cut_off"])
        self.scaled |= bool(damage["scaled"])

    @property
    def notes(self) -> list[str]:
        """Damage met so far, and properties of the video relevant to the user, one line each."""
        lines = []
        if self.concealed:
            lines.append(
                f"{self.concealed} frames could not be decoded: the frame before each was repeated"
            )
        if self.cut_off:
            lines.append("the file was cut off: it is used as far as it goes")
        if self.scaled:
            lines.append(f"its size changes: all frames are scaled to {self.width}x{self.height}")
        if self.interlaced:
            lines.append(
                "interlaced: deinterlaced to one frame for each pair of fields (FFmpeg's bwdif)"
            )
        if self.transparent:
            lines.append("it has an alpha channel: what is transparent stays hidden")
        if kind := {PQ: "PQ", HLG: "HLG"}.get(self.transfer):
            lines.append(f"HDR ({kind}): tone-mapped to SDR, BT.709, reference white 203 cd/m²")
        return [f"{self.path}: {line}" for line in lines]

    def __iter__(self) -> Iterator[Frame]:
        return (frame for _, frame in self.timed())

    def timed(self) -> Iterator[tuple[Fraction, Frame]]:
        """Yield (time, frame); see :meth:`timed_between`."""
        return self.timed_between(0)

    def timed_between(
        self, start: int, stop: int | None = None
    ) -> Iterator[tuple[Fraction, Frame]]:
        """Yield frames [start, stop) with their times in seconds from the beginning of the file."""
        return ((shown.time, shown.frame) for shown in self.with_opacity(start, stop))

    def with_opacity(self, start: int, stop: int | None = None) -> Iterator[ShownFrame]:
        """Yield frames as :meth:`timed_between` does, each with its own alpha."""
        self.concealed, self.end = 0, None
        shown = None
        for frame, time, is_repeated in self._decode_from(start):
            if stop is not None and time >= self._earliest(stop):
                return
            if start > 0 and time < self._earliest(start):
                continue
            if is_repeated:
                self._count_damage(time)
            if shown is None or not is_repeated:
                shown = self._convert(frame, time)
            yield shown._replace(time=time)

    def sample(self, start: int, stop: int) -> Iterator[Frame]:
        """Yield one frame for each number in [start, stop), as at a constant rate.

        At varying intervals, frames are repeated or left out.
        """
        return (shown.frame for shown in self.sample_with_opacity(start, stop))

    def sample_with_opacity(self, start: int, stop: int) -> Iterator[ShownFrame]:
        """Yield frames as :meth:`sample` does, each with its own alpha."""
        self.concealed = 0
        number = start
        for frame, time, is_repeated in self._decode_from(start):
            if time < self._earliest(number):
                continue
            self.concealed += is_repeated
            shown = self._convert(frame, time)
            while number < stop and time >= self._earliest(number):
                yield shown
                number += 1
            if number == stop:
                return

    def count(self) -> int:
        """Return the number of frames at the video's rate; only the last ones are decoded."""
        last = self._first
        for _, time, _ in self._decode_from(max((self.num_frames or 0) - 1, 0)):
            last = max(last, time)
        return self._number(last) + 1

    def part_starts(self, length: int) -> list[int]:
        """Return the frames at which parts begin, as described in the base class.

        They are keyframes, so that no part is empty.
        """
        starts = [0]
        count = self.num_frames or 0
        if count < 2 * length:
            return starts
        with open_stream(self.path) as (container, stream):
            if may_leap(container) and not has_steady_clock(container, stream):
                return starts
            stream.codec_context.skip_frame = "NONKEY"
            while starts[-1] + 2 * length <= count:
                start = self._find_keyframe(container, stream, starts[-1] + length)
                if start is None or start + length > count:
                    break
                starts.append(start)
        return starts

    def _find_keyframe(self, container: Any, stream: Any, least: int) -> int | None:
        """Return the number of the first keyframe from a frame on; None if there is none.

        Other frames are skipped by the decoder.
        """
        if not self._seek(container, stream, least):
            return None
        for _, time, is_repeated in self._decode(container, stream):
            number = self._number(time)
            if number >= least and not is_repeated:
                return number
        return None

    def _earliest(self, number: int) -> Fraction:
        """Return the earliest time at which a frame has this number."""
        return self._first + (number - Fraction(1, 2)) / self.rate

    def _number(self, time: Fraction) -> int:
        """Return the number of the frame that is shown at this time."""
        return math.floor((time - self._first) * self.rate + Fraction(1, 2))

    def _seek(self, container: Any, stream: Any, number: int) -> bool:
        """Continue reading at the last keyframe up to this frame, or near it.

        Returns:
            False if the file has no index, as raw streams and some recordings.
        """
        # Not at the second field of a frame, half a frame later.
        time = self._first + (number + Fraction(1, 4)) / self.rate
        try:
            container.seek(math.floor((time + self._origin) / stream.time_base), stream=stream)
        except av.error.FFmpegError:
            return False
        return True

    def _decode_from(self, start: int) -> Iterator[TimedFrame]:
        """Yield decoded frames, deinterlaced, from some frames before ``start`` on.

        Decoding begins at a keyframe. If its frames come too late, as they do where a picture is
        refreshed bit by bit, it begins at an earlier one.
        """
        earlier = _EARLIER
        while start > earlier:
            with open_stream(self.path) as (container, stream):
                if not self._seek(container, stream, start - earlier):
                    break
                frames = self._decode(container, stream)
                first = next(frames, None)
                # Deinterlacing needs the frame before another, and doesn't change the first one.
                if first is not None and first[1] < self._earliest(start - 1):
                    yield from deinterlace(chain([first], frames))
                    return
            earlier *= 4
        with open_stream(self.path) as (container, stream):
            yield from deinterlace(self._decode(container, stream))

    def _decode(self, container: Any, stream: Any) -> Iterator[TimedFrame]:
        """Yield the frames of the rest of a file, with increasing times.

        A time that is missing, or not after the previous one, becomes the next one at the video's
        rate. A gap is filled after damage that FFmpeg reports, and at the end of the file.
        """
        step = 1 / self.rate
        alpha_decoder = open_alpha_decoder(stream)
        last: Any = None
        packet_time = Fraction(0)
        due: Fraction | None = None  # time of the next frame at the video's rate
        near_damage = 0  # number of next frames before which a gap is filled
        for packet in self._read_packets(container, stream):
            time = find_time(packet)
            if time is not None and not (packet.is_discard or packet.is_corrupt):
                packet_time = time - self._origin
            if due is None:
                due = packet_time
            if packet.is_corrupt:  # a part of a broadcast was not received
                near_damage = _DELAY
            try:
                frames = packet.decode() if alpha_decoder is None else alpha_decoder.decode(packet)
            except av.error.FFmpegError:
                frames = []
                near_damage = _DELAY
            for frame in frames:
                if frame.is_corrupt:
                    near_damage = _DELAY
                    continue
                ticks = frame.best_effort_timestamp
                time = due if ticks is None else ticks * stream.time_base - self._origin
                is_too_late = near_damage > 0 and time > due + _LONGEST_LOSS
                is_too_early = last is not None and time <= due - step
                if is_too_late or is_too_early:
                    time = due
                while near_damage and due < time - step / 2:
                    yield last or frame, due, True
                    due += step
                yield frame, time, False
                last = frame
                due = time + step
                near_damage = max(near_damage - 1, 0)
        if last is None or due is None or packet_time > due + _LONGEST_LOSS:
            return
        while due <= packet_time + step / 4:
            yield last, due, True  # not every decoder reports damage at the end
            due += step

    def _read_packets(self, container: Any, stream: Any) -> Iterator[Any]:
        """Yield the stream's packets, and check for truncation, which FFmpeg does not report."""
        # Sound and subtitles may be longer than the video.
        end = video_end = Fraction(0)
        for packet in read_packets(container):
            time = find_time(packet)
            # Of a trimmed clip, the container hides the rest.
            if time is not None and not (packet.is_corrupt or packet.is_discard):
                packet_end = time + (packet.duration or 0) * packet.time_base
                end = max(end, packet_end)
                if packet.stream is stream:
                    video_end = max(video_end, packet_end)
            if packet.stream is stream:
                yield packet
        self.end = video_end - self._origin
        # Matroska counts its duration from time 0, others from the first packet.
        start = 0 if "matroska" in container.format.name else container.start_time or 0
        expected = Fraction(start + (container.duration or 0), av.time_base)
        self.cut_off = end < expected - max(3 / self.rate, _ENDS_WITHIN)
        if self.cut_off and self.strict:
            raise SourceError(
                f"{self.path} was cut off: it has {float(end):.1f} s instead of the "
                f"{float(expected):.1f} s in its header. Copy or download it again, or leave "
                "--strict out to use the file up to there.",
                self.path,
            )

    def _count_damage(self, time: Fraction) -> None:
        if self.strict:
            # With few threads, the decoder reports the last frame of a truncated file as damaged
            # before the demuxer reaches the end. Reading all packets raises the more exact error.
            with open_stream(self.path) as (container, stream):
                for _ in self._read_packets(container, stream):
                    pass
            raise SourceError(
                f"{self.path} has a damaged frame at {float(time):.2f} s. Replace the file, or "
                "leave --strict out to repeat the previous frame there.",
                self.path,
            )
        self.concealed += 1

    def _shown_size(self, frame: Any) -> tuple[int, int]:
        """Return height and width of the upright picture."""
        rows, columns = self.cropping.shown(frame.height, frame.width)
        if swaps_sides(display_matrix(frame)):
            return len(columns), len(rows)
        return len(rows), len(columns)

    def _convert(self, frame: Any, time: Fraction) -> ShownFrame:
        """Convert a decoded frame to RGB and alpha of the reader's size."""
        picture = to_rgb(frame, self.transfer, self.cropping)
        opacity = to_opacity(frame, self.cropping)
        size = self.height, self.width
        if picture.shape[:2] != size:
            self.scaled = True
            picture = fit_within(picture, size)
            opacity = None if opacity is None else fit_within(opacity, size)
        return ShownFrame(time, picture, opacity)
