"""Tests of frames read from the middle of a video, against those read from its beginning."""

import os
import pickle
import shutil
import warnings
from fractions import Fraction

import av
import numpy as np
import pytest
from coded import CODECS, COUNT, damage, encode, numbered
from PIL import Image

from ptq4vm.data import Videos
from ptq4vm.errors import PTQ4VMError
from ptq4vm.video.reader import VideoReader

X265 = "log-level=none:bframes=3"
VARIANTS = CODECS | {
    "open.mkv": ("libx264", "yuv420p", {"x264-params": "open-gop=1:bframes=3"}),
    "refresh.mkv": ("libx264", "yuv420p", {"x264-params": "intra-refresh=1:scenecut=0"}),
    "open.ts": ("libx265", "yuv420p", {"x265-params": f"{X265}:open-gop=1"}),
    "open.mp4": ("libx265", "yuv420p", {"x265-params": f"{X265}:open-gop=1"}),
    "leading.mkv": ("libx265", "yuv420p", {"x265-params": f"{X265}:open-gop=0:radl=2"}),
    "interlaced.mkv": ("libx264", "yuv420p", {"x264-params": "tff=1"}),
    "interlaced.ts": ("libx264", "yuv420p", {"x264-params": "tff=1:bframes=3"}),
    "alternative.vp8.webm": ("libvpx", "yuv420p", {"auto-alt-ref": "1", "lag-in-frames": "16"}),
    "alternative.vp9.webm": ("libvpx-vp9", "yuv420p", {"auto-alt-ref": "1"}),
    "bidirectional.mpeg4.mkv": ("mpeg4", "yuv420p", {"bf": "2"}),
    "bidirectional.mpeg4.avi": ("mpeg4", "yuv420p", {"bf": "2"}),
    "bidirectional.mpeg2.ts": ("mpeg2video", "yuv420p", {"bf": "2"}),
    "without-times.h264": ("libx264", "yuv420p", {"bf": "2"}),
    "ffv1.mkv": ("ffv1",),
    "av1.mkv": ("libsvtav1",),
    "av1.mp4": ("libsvtav1",),
}


def noisy(count=COUNT):
    """Create numbered frames with noise, so that no two are equal when decoded."""
    random = np.random.default_rng(0)
    frames = []
    for frame in numbered(count):
        noise = random.integers(-30, 30, frame.shape)
        frames.append(np.uint8(np.clip(frame + noise, 0, 255)))
    return frames


@pytest.fixture(scope="module")
def write(tmp_path_factory):
    """Return a function that writes a variant into a folder; each is encoded once."""
    encoded = tmp_path_factory.mktemp("encoded")

    def copy_of(folder, name):
        codec, *others = VARIANTS[name]
        if not (encoded / name).exists():
            try:
                encode(encoded / name, noisy(), codec, *others)
            except av.codec.codec.UnknownCodecError:
                pytest.skip(f"FFmpeg is built without {codec}")
            finally:
                # SVT-AV1 gives a thread of root real-time priority, before all other programs.
                if codec == "libsvtav1" and hasattr(os, "sched_setscheduler"):
                    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
        return shutil.copy(encoded / name, folder / name)

    return copy_of


def assert_samples_are_frames(path, count=COUNT):
    frames = list(VideoReader(path))
    assert len(frames) == count
    reader = VideoReader(path)
    assert reader.count() == count
    for start, stop in ((40, 43), (0, 2), (count - 3, count), (11, 14), (12, 13), (24, 26)):
        np.testing.assert_array_equal(list(reader.sample(start, stop)), frames[start:stop])


# In .mpg, small frames have no times, and FFmpeg guesses others after seeking.
@pytest.mark.parametrize("name", [name for name in VARIANTS if name != "mpeg2.mpg"])
@pytest.mark.slow
def test_samples_at_a_constant_rate_are_the_frames(write, tmp_path, name):
    assert_samples_are_frames(write(tmp_path, name))


def test_interlaced_frames_between_progressive_ones(tmp_path):
    """As in broadcasts; each deinterlaced frame is made from its neighbours too."""
    for name, options in (("a", "bframes=0"), ("b", "tff=1:bframes=0")):
        encode(tmp_path / f"{name}.h264", noisy(12), "libx264", options={"x264-params": options})
    joined = b"".join((tmp_path / f"{name}.h264").read_bytes() for name in "abab")
    (tmp_path / "joined.h264").write_bytes(joined)
    path = tmp_path / "c.mkv"
    with av.open(str(tmp_path / "joined.h264")) as source, av.open(str(path), "w") as target:
        stream = target.add_stream_from_template(source.streams.video[0])
        for number, packet in enumerate(source.demux(video=0)):
            if packet.size:
                packet.pts = packet.dts = number
                packet.time_base, packet.stream = Fraction(1, 24), stream
                target.mux(packet)
    assert_samples_are_frames(path)


def test_samples_of_a_gif_are_its_frames(tmp_path):
    first, *others = map(Image.fromarray, noisy(44))
    first.save(tmp_path / "a.gif", save_all=True, append_images=others, duration=100)
    assert_samples_are_frames(tmp_path / "a.gif", 44)


def test_samples_at_varying_intervals_go_by_time(tmp_path):
    times = np.cumsum(np.random.default_rng(0).integers(20, 60, COUNT))
    path = encode(
        tmp_path / "a.mkv", numbered(), "libx264", times=times, time_base=Fraction(1, 1000)
    )
    reader = VideoReader(path)
    timed = list(VideoReader(path).timed())
    expected = []
    for number in range(reader.count()):
        earliest = (number - Fraction(1, 2)) / reader.rate
        expected.append(next(frame for time, frame in timed if time >= earliest))
    for start in range(0, len(expected), 5):
        frames = list(reader.sample(start, min(start + 5, len(expected))))
        np.testing.assert_array_equal(frames, expected[start : start + 5])


@pytest.mark.parametrize("name", [
    "h264.mp4", "h264.mkv", "hevc.mkv", "vp9.webm", "mjpeg.mkv", "prores.mov", "open.mp4",
    "bidirectional.mpeg4.mkv", "av1.mkv",
])  # fmt: skip
def test_only_frames_near_the_sample_are_decoded(write, tmp_path, name):
    path = write(tmp_path, name)
    expected = list(VideoReader(path).sample(40, 43))
    for packet in range(1, 20):
        damage(path, packet, 0)
    reader = VideoReader(path)
    assert reader.count() == COUNT
    np.testing.assert_array_equal(list(reader.sample(40, 43)), expected)
    assert reader.concealed == 0
    again = pickle.loads(pickle.dumps(reader))
    np.testing.assert_array_equal(list(again.sample(40, 43)), expected)


@pytest.mark.parametrize("name", ["vp9.webm", "mjpeg.mkv", "prores.mov"])
@pytest.mark.parametrize("place", [1, 12, 20, COUNT - 1])
@pytest.mark.slow
def test_damaged_frames_are_repetitions_in_samples_too(write, tmp_path, name, place):
    path = write(tmp_path, name)
    damage(path, place, 0)
    assert_samples_are_frames(path)
    reader = VideoReader(path)
    list(reader.sample(place, place + 1))
    assert reader.concealed
    assert f"{reader.concealed} frames" in reader.notes[0]
    with pytest.raises(PTQ4VMError, match="damaged frame"):
        list(VideoReader(path, strict=True).timed_between(place, place + 1))


@pytest.mark.parametrize("name", ["vp9.webm", "h264.mkv", "hevc.mkv", "h264.mp4"])
def test_truncated_files_are_sampled_to_their_end(write, tmp_path, name):
    path = write(tmp_path, name)
    if name == "h264.mp4":
        encode(path, noisy(), "libx264", muxer={"movflags": "faststart"})
    data = path.read_bytes()
    path.write_bytes(data[: len(data) * 7 // 10])
    frames = list(VideoReader(path))
    assert 12 < len(frames) < COUNT
    reader = VideoReader(path)
    assert reader.count() == len(frames)
    np.testing.assert_array_equal(list(reader.sample(10, COUNT)), frames[10:])
    with pytest.raises(PTQ4VMError, match=r"cut off.* 2\.0 s"):
        list(VideoReader(path, strict=True))


def test_a_source_of_clips_warns_only_of_frames_it_decodes(write, tmp_path):
    path = write(tmp_path, "vp9.webm")
    damage(path, 1, 0)
    source = Videos(tmp_path).open()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        source.read(0, 40, 43)
    with pytest.warns(UserWarning, match=r"vp9\.webm: \d+ frames"):
        source.read(0, 1, 3)
