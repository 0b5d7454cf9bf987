"""Tests of films that are joined from parts, against the same films written in one go."""

from fractions import Fraction
from itertools import pairwise

import av
import numpy as np
import pytest
from test_sound import tracks_of, write_recording

from ptq4vm.errors import PTQ4VMError
from ptq4vm.video import open_frames, open_writer
from ptq4vm.video.reader import VideoReader
from ptq4vm.video.videos import read_comment

RATE = Fraction(30000, 1001)
STARTS = (0, 9, 20, 26)
SIZE = (49, 65)


def write(path, frames, times, first=0, **settings):
    with open_writer(path, SIZE, RATE, frames.shape[-1] == 4, first=first, **settings) as writer:
        for frame, time in zip(frames, times, strict=True):
            writer.write(frame, time)


def write_and_join(folder, name, frames, times, **settings):
    """Write a film in one go, its parts, and the film joined from them; return their paths."""
    whole, joined = folder / f"whole{name}", folder / f"joined{name}"
    write(whole, frames, times, **settings)
    names = {"names": settings["names"]} if "names" in settings else {}
    parts = []
    for start, stop in pairwise(STARTS):
        part = folder / f"{start}{name}"
        write(part, frames[start:stop], times[start:stop], start, comment="a part", **names)
        parts.append(part)
    with open_writer(joined, SIZE, RATE, frames.shape[-1] == 4, **settings) as writer:
        for part in parts:
            writer.append(part)
    return whole, joined, parts


def pictures_of(path):
    """Decode all channels of all frames; FFmpeg's own decoder of VP9 has no alpha."""
    with av.open(str(path)) as container:
        stream = container.streams.video[0]
        context = stream.codec_context
        if context.name == "vp9":
            context = av.CodecContext.create("libvpx-vp9", "r")
        frames = []
        for packet in container.demux(stream):
            frames.extend(context.decode(packet))
        return [frame.to_ndarray(format="rgba") for frame in frames]


def packets_of(path):
    """Return the duration of a video, the times of its packets, and the packets."""
    with av.open(str(path)) as container:
        packets = [packet for packet in container.demux(video=0) if packet.size]
        times = [(packet.pts, packet.dts, packet.duration) for packet in packets]
        return container.duration, times, packets


@pytest.mark.parametrize("uneven", [False, True])
@pytest.mark.parametrize(("name", "channels"), [
    (".mp4", 3), (".mkv", 3), (".mov", 3), (".webm", 3), (".mov", 4), (".webm", 4), ("no264.mp4", 3)
])  # fmt: skip
@pytest.mark.slow
def test_a_joined_video_is_that_of_one_go(
    tmp_path, make_frames, monkeypatch, name, channels, uneven
):
    if "no264" in name:
        monkeypatch.setattr(av, "codecs_available", {"mpeg4"})
    frames = make_frames(count=STARTS[-1])
    if channels == 4:
        alpha = 255 - frames[..., :1]
        frames = np.concatenate([frames, alpha], -1)
    if uneven:
        steps = np.random.default_rng(0).integers(20, 60, len(frames))
        milliseconds = np.cumsum(steps) - steps[0]
        times = [Fraction(int(time), 1000) for time in milliseconds]
    else:
        times = [number / RATE for number in range(len(frames))]
    whole, joined, parts = write_and_join(tmp_path, name, frames, times)

    expected_duration, expected_times, _ = packets_of(whole)
    duration, packet_times, packets = packets_of(joined)
    assert duration == expected_duration
    assert packet_times == expected_times
    assert packet_times[0][0] == 0
    assert all(packets[start].is_keyframe for start in STARTS[:-1])

    pictures = pictures_of(joined)
    pictures_of_parts = np.concatenate([pictures_of(part) for part in parts])
    np.testing.assert_array_equal(pictures, pictures_of_parts)
    assert np.abs(np.int16(pictures) - pictures_of(whole)).mean() < 2

    assert len(list(VideoReader(parts[1], strict=True))) == STARTS[2] - STARTS[1]
    reader = VideoReader(joined, strict=True)
    times_of_whole = [time for time, _ in VideoReader(whole).timed()]
    assert [time for time, _ in reader.timed()] == times_of_whole
    end = [frame for _, frame in VideoReader(joined).timed_between(22)]
    assert uneven or len(end) == 4
    np.testing.assert_array_equal(end, list(reader)[-len(end) :])


def test_sound_and_timecode_are_those_of_the_whole(tmp_path, make_frames):
    recording = write_recording(tmp_path / "in.mkv")
    frames = make_frames(count=STARTS[-1])
    times = [number / RATE for number in range(len(frames))]
    for name in (".mp4", ".mkv"):
        settings = {"sound": recording, "timecode": "10:11:12:13"}
        whole, joined, _ = write_and_join(tmp_path, name, frames, times, **settings)
        for (_, expected), (_, samples) in zip(tracks_of(whole), tracks_of(joined), strict=True):
            np.testing.assert_array_equal(samples, expected)
        assert open_frames(joined).timecode == "10:11:12:13"


@pytest.mark.parametrize("names", [(), [f"shot.{number}" for number in range(998, 1024)]])
def test_a_joined_folder_is_that_of_one_go(tmp_path, make_frames, names):
    frames = make_frames(count=STARTS[-1])
    whole, joined, parts = write_and_join(tmp_path, "", frames, [None] * 26, names=names)
    names_of_part = names[9:20] or [f"{number:04d}" for number in range(9, 20)]
    assert open_frames(parts[1]).names == tuple(names_of_part)
    assert open_frames(joined).names == open_frames(whole).names
    np.testing.assert_array_equal(list(open_frames(joined)), frames)
    with open_writer(tmp_path / "a.png", SIZE) as writer:
        writer.write(frames[0])
    with open_writer(tmp_path / "b.png", SIZE) as writer:
        writer.append(tmp_path / "a.png")
        with pytest.raises(PTQ4VMError, match=r"\.png: a single image"):
            writer.append(tmp_path / "a.png")
    np.testing.assert_array_equal(list(open_frames(tmp_path / "b.png")), frames[:1])


def test_a_part_with_other_settings_is_refused(tmp_path, make_frames):
    frame = make_frames()[0]
    write(tmp_path / "part.mp4", frame[None], [None], pixel_aspect=Fraction(4, 3))
    with (
        pytest.raises(PTQ4VMError, match="same settings"),
        open_writer(tmp_path / "out.mp4", SIZE, RATE) as writer,
    ):
        writer.append(tmp_path / "part.mp4")
    with (
        pytest.raises(PTQ4VMError, match=r"missing\.mp4"),
        open_writer(tmp_path / "out.mp4", SIZE, RATE) as writer,
    ):
        writer.append(tmp_path / "missing.mp4")
    assert [path.name for path in tmp_path.iterdir()] == ["part.mp4"]


@pytest.mark.parametrize("name", ["a.mp4", "a.mkv", "a.mov", "a.webm", "a"])
def test_comments(tmp_path, make_frames, name):
    comment = '{"model": "Frühstück",\n "frames": [0, 9]}'
    assert read_comment(tmp_path / name) is None
    write(tmp_path / name, make_frames(), [None] * 3, comment=comment)
    assert read_comment(tmp_path / name) == comment
    write(tmp_path / name, make_frames(), [None] * 3)
    assert read_comment(tmp_path / name) is None
    (tmp_path / "damaged.mp4").write_bytes(b"words")
    assert read_comment(tmp_path / "damaged.mp4") is None
