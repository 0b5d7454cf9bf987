"""Frames and times of the reader, whole and in parts, compared with the ffmpeg command."""

import contextlib
import copy
import io
import shutil
import struct
import subprocess
from fractions import Fraction

import av
import numpy as np
import pytest
from coded import encode, number_of, numbered
from fields import encode_fields

from ptq4vm.video.reader import VideoReader

COUNT = 24
QUIET = "log-level=none"
WRAP = 1000 * 2**33 // 90000
"""Milliseconds after which the clock of MPEG-TS restarts at 0."""


def coded(codec, *others, **settings):
    return lambda path: encode(path, numbered(COUNT), codec, *others, **settings)


def varying(codec, first=0, **settings):
    """Write intervals of 20 to 59 ms, and a picture that stays for two seconds."""
    times = np.cumsum(np.random.default_rng(0).integers(20, 60, COUNT))
    times[COUNT // 2 :] += 2000
    clock = {"times": first + times - times[0], "time_base": Fraction(1, 1000)}
    return coded(codec, **clock, **settings)


def cut_off(write, share=0.7):
    def write_part(path):
        write(path)
        path.write_bytes(path.read_bytes()[: int(share * path.stat().st_size)])

    return write_part


def from_the_middle(path):
    """Leave out the beginning, up to a packet between two keyframes, as recorders of broadcasts."""
    coded("mpeg2video", options={"bf": "2"})(path)
    with av.open(str(path)) as container:
        packets = [packet for packet in container.demux(video=0) if packet.size]
    path.write_bytes(path.read_bytes()[packets[5].pos :])


def twice(path):
    """Put two recordings one after another, whose times begin alike."""
    coded("libx264", options={"bf": "2"})(path)
    path.write_bytes(2 * path.read_bytes())


def with_sound_before(path):
    """Let the sound begin half a second before the picture."""
    with av.open(str(path), "w") as container:
        video = container.add_stream("libx264", rate=24)
        video.width, video.height, video.pix_fmt = 96, 64, "yuv420p"
        sound = container.add_stream("aac", rate=48000, layout="mono")
        for number in range(36):
            samples = av.AudioFrame.from_ndarray(np.zeros((1, 2000), np.float32), "fltp", "mono")
            samples.sample_rate, samples.pts = 48000, 2000 * number
            container.mux(sound.encode(samples))
        for number, frame in enumerate(numbered(COUNT)):
            picture = av.VideoFrame.from_ndarray(frame, format="rgb24")
            picture.pts, picture.time_base = 12 + number, Fraction(1, 24)
            container.mux(video.encode(picture))
        container.mux(video.encode(None) + sound.encode(None))


def with_cover(path):
    """Add a picture in the tags, and put these in front, as tag editors do."""
    coded("libx264")(path)
    with av.open(str(path)) as source, av.open(str(path.with_suffix(".mov")), "w", "mp4") as file:
        video = file.add_stream_from_template(source.streams.video[0])
        cover = file.add_stream("mjpeg", rate=1)
        cover.width, cover.height, cover.pix_fmt = 32, 32, "yuvj420p"
        cover.disposition = av.stream.Disposition.attached_pic
        file.mux(cover.encode(av.VideoFrame(32, 32, "yuvj420p")) + cover.encode(None))
        for packet in source.demux(video=0):
            if packet.size:
                packet.stream = video
                file.mux(packet)
    data = path.with_suffix(".mov").read_bytes()
    track, tags = data.index(b"trak") - 4, data.index(b"udta") - 4
    (size,) = struct.unpack(">I", data[tags : tags + 4])
    moved = data[tags : tags + size] + data[track:tags] + data[tags + size :]
    path.write_bytes(data[:track] + moved)


VIDEOS = {
    "h264.mp4": coded("libx264"),
    "h264.mkv": coded("libx264"),
    "h264.ts": coded("libx264"),
    "h264.flv": coded("libx264"),
    "h264.avi": coded("libx264"),  # with frames in another order than their packets
    "open.mkv": coded("libx264", options={"x264-params": "open-gop=1:bframes=3"}),
    "hevc.mp4": coded("libx265", options={"x265-params": f"{QUIET}:bframes=3"}),
    "mpeg4.avi": coded("mpeg4", options={"bf": "2"}),
    "mpeg2.mpg": coded("mpeg2video", options={"bf": "2"}),
    "mjpeg.avi": coded("mjpeg", "yuvj420p"),
    "prores.mov": coded("prores_ks", "yuv422p10le"),
    "mpeg2.mxf": coded("mpeg2video", options={"bf": "2"}, rate=25),
    "mpeg4.3gp": coded("mpeg4"),
    "ffv1.mkv": coded("ffv1"),
    "grey.mkv": coded("ffv1", "gray"),
    "deep.mkv": coded("ffv1", "yuv422p10le"),
    "alpha.mov": coded("prores_ks", "yuva444p10le"),
    "rgb.avi": coded("rawvideo", "bgr24"),
    "wmv2.wmv": coded("wmv2"),
    "rv20.rm": coded("rv20"),
    "vp8.webm": coded("libvpx", options={"auto-alt-ref": "1", "lag-in-frames": "16"}),
    "vp9.webm": coded("libvpx-vp9", options={"auto-alt-ref": "1"}),
    "interlaced.ts": coded("libx264", options={"x264-params": "tff=1"}),
    "interlaced.mpg": coded("mpeg2video", options={"flags": "+ilme+ildct"}),
    "fields.ts": lambda path: encode_fields(path, numbered(COUNT)),
    "varying.mkv": varying("libx264"),
    "varying.mp4": varying("libx264"),
    "varying.webm": varying("libvpx", muxer={"live": "1"}),  # as browsers record
    "trimmed.mov": varying("libx264", -200, muxer={"avoid_negative_ts": "disabled"}),
    "late.mp4": with_sound_before,
    "late.mkv": with_sound_before,
    "late.ts": with_sound_before,
    "cover.mp4": with_cover,
    "wrapped.ts": varying("libx264", WRAP - 300),
    "middle.ts": from_the_middle,
    "twice.ts": twice,
    "truncated.mkv": cut_off(coded("libx264")),
    "truncated.mp4": cut_off(coded("libx264", muxer={"movflags": "faststart"}), 0.9),
    "truncated.ts": cut_off(coded("libx264")),
}


IN_ONE_PART = (
    "twice.ts", "late.mp4", "late.mkv", "late.ts", "truncated.mkv", "truncated.mp4", "truncated.ts",
    "varying.mkv", "varying.mp4", "varying.webm", "wrapped.ts", "trimmed.mov", "middle.ts",
    "mpeg2.mpg", "interlaced.mpg", "rv20.rm",
)  # fmt: skip
"""Videos that are too short for two parts, whose keyframes are too rare, or without an index."""


def decode_by_command(path):
    """Return seconds and RGB of the frames that the ffmpeg command writes."""
    options = (
        "-map 0:V:0 -map 0:a? -fps_mode passthrough -enc_time_base 1:12000 "
        "-c:v rawvideo -pix_fmt rgb24 -c:a pcm_s16le -f nut -"
    )
    # Its status is 1 for a truncated file.
    result = subprocess.run(
        ["ffmpeg", "-v", "quiet", "-i", path, *options.split()], capture_output=True, check=False
    )
    return decode_plainly(io.BytesIO(result.stdout), 0)


def decode_plainly(file, start=None):
    """Return seconds and RGB of the frames as PyAV decodes them.

    ``start`` is the time of the file's beginning, by default that of its header.
    """
    frames = []
    with av.open(file, container_options={"fflags": "-genpts"}) as container:
        start = Fraction(container.start_time or 0, av.time_base) if start is None else start
        pictures = av.stream.Disposition.attached_pic
        stream = next(s for s in container.streams.video if not s.disposition & pictures)
        for packet in container.demux(stream):
            with contextlib.suppress(av.error.InvalidDataError):
                for frame in packet.decode():
                    ticks = frame.best_effort_timestamp
                    time = None if ticks is None else float(ticks * stream.time_base - start)
                    frames.append((time, frame.to_ndarray(format="rgb24")))
    return frames


@pytest.fixture(scope="module", params=VIDEOS)
def path(request, tmp_path_factory):
    path = tmp_path_factory.mktemp("video") / request.param
    VIDEOS[request.param](path)
    return path


@pytest.mark.slow
def test_frames_and_times_are_those_of_ffmpeg(path):
    has_command = shutil.which("ffmpeg") is not None
    expected = decode_by_command(path) if has_command else decode_plainly(str(path))
    frames = list(VideoReader(path).timed())
    if path.stem == "truncated":  # of damaged frames at the end, some may be repetitions
        assert abs(len(frames) - len(expected)) <= 1
        frames, expected = frames[:-3], expected[: len(frames) - 3]
    assert len(frames) >= 4
    numbers = [number_of(frame) for _, frame in frames]
    assert numbers == [number_of(frame) for _, frame in expected]
    # If the picture starts less than half a frame late, times are counted from it.
    shift = float(frames[0][0]) - expected[0][0]
    assert abs(shift) < 0.5 / 24 + 0.001
    for (time, _), (expected_time, _) in zip(frames, expected, strict=True):
        # PyAV leaves out times that its packets lack, and doesn't join clocks.
        if has_command or (expected_time is not None and path.stem != "twice"):
            assert abs(float(time) - shift - expected_time) < 0.002


@pytest.mark.slow
def test_parts_are_the_whole(path):
    """Read them in reverse order, each by a reader of its own."""
    reader, whole = VideoReader(path), VideoReader(path)
    times, frames = zip(*whole.timed(), strict=True)
    for length in (3, 7):
        starts = reader.part_starts(length)
        assert starts == VideoReader(path).part_starts(length)
        assert min(np.diff(starts), default=length) >= length
        stops = [*starts[1:], None]
        joined, damage = [], []
        for start, stop in reversed(list(zip(starts, stops, strict=True))):
            part_reader = copy.copy(reader)
            part = list(part_reader.timed_between(start, stop))
            assert part
            joined = part + joined
            damage.append(part_reader.damage)
        assert tuple(time for time, _ in joined) == times
        np.testing.assert_array_equal([frame for _, frame in joined], frames)
    for damage_of_part in damage:
        reader.add_damage(damage_of_part)
    assert reader.notes == whole.notes
    if path.name not in IN_ONE_PART:
        assert len(starts) > 1
