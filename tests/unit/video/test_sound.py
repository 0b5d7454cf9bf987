"""Tests of sound tracks that are copied or re-encoded, and of tags in any encoding."""

from contextlib import nullcontext
from pathlib import Path

import av
import numpy as np
import pytest

from ptq4vm.errors import PTQ4VMError
from ptq4vm.video import open_frames, open_writer

FRAMES = [np.full((48, 64, 3), 20 * number, np.uint8) for number in range(10)]


def write_recording(
    path, codec="aac", titles=("Desktop", "Microphone"), times=range(0, 19200, 960)
):
    """Write ten frames, 0.4 s, with a tone of another pitch in each track.

    ``times`` are the start times of the pieces of each tone, in samples.
    """
    with av.open(str(path), "w") as container:
        video = container.add_stream("libvpx" if path.suffix == ".webm" else "libx264", rate=25)
        context = video.codec_context
        context.height, context.width, context.pix_fmt = 48, 64, "yuv420p"
        tracks = [container.add_stream(codec, rate=48000, layout="mono") for _ in titles]
        for track, title in zip(tracks, titles, strict=True):
            track.metadata["title"] = title
        for frame in FRAMES:
            container.mux(video.encode(av.VideoFrame.from_ndarray(frame, format="rgb24")))
        container.mux(video.encode(None))
        for number, track in enumerate(tracks, 1):
            tone = 20000 * np.sin(2 * np.pi * 440 * number * np.arange(19200) / 48000)
            for start in times:
                samples = tone[None, start : start + 960].astype(np.int16)
                audio = av.AudioFrame.from_ndarray(samples, "s16", "mono")
                audio.sample_rate, audio.pts = 48000, start
                container.mux(track.encode(audio))
            container.mux(track.encode(None))
    return path


def copy_with_sound(source, target):
    with open_writer(target, (48, 64), sound=source) as writer:
        for frame in FRAMES:
            writer.write(frame)


def tracks_of(path):
    """Return the title and the samples of each sound track."""
    tracks = []
    for number in range(len(av.open(str(path)).streams.audio)):
        with av.open(str(path)) as container:
            track = container.streams.audio[number]
            title = track.metadata.get("title") or track.metadata.get("handler_name")
            frames = [frame.to_ndarray()[0] for frame in container.decode(track)]
            tracks.append((title, np.concatenate(frames)))
    return tracks


def test_all_tracks_are_copied(tmp_path):
    source = write_recording(tmp_path / "in.mkv")
    copy_with_sound(source, tmp_path / "out.mkv")
    expected, copied = tracks_of(source), tracks_of(tmp_path / "out.mkv")
    assert [title for title, _ in copied] == ["Desktop", "Microphone"]
    for (_, samples), (_, original) in zip(copied, expected, strict=True):
        np.testing.assert_array_equal(samples, original)
    assert len(list(open_frames(tmp_path / "out.mkv"))) == 10


def test_a_track_of_an_unknown_kind_is_left_out_and_told(tmp_path):
    """Phones record such a track of spatial sound in addition to the usual one."""
    source = write_recording(tmp_path / "in.mp4")
    head, _, tail = source.read_bytes().rpartition(b"mp4a")
    source.write_bytes(head + b"apac" + tail.replace(b"esds", b"free", 1))
    with pytest.warns(UserWarning, match=r"in\.mp4: 1 of 2 sound tracks"):
        copy_with_sound(source, tmp_path / "out.mp4")
    assert len(tracks_of(tmp_path / "out.mp4")) == 1


@pytest.mark.parametrize(("source", "codec", "target", "expected"), [
    ("in.mkv", "aac", "out.webm", "opus"),
    ("in.webm", "libopus", "out.mov", "aac"),
    ("in.mov", "pcm_s24le", "out.mp4", "aac"),  # of a camera
    ("in.mov", "pcm_s24le", "out.mov", "pcm_s24le"),
    # Browsers or Windows leave these silent in .mp4.
    ("in.webm", "libopus", "out.mp4", "aac"),
    ("in.mkv", "ac3", "out.mp4", "aac"),
    ("in.mkv", "eac3", "out.mp4", "aac"),
    ("in.mov", "alac", "out.mp4", "aac"),
    ("in.mkv", "ac3", "out.mov", "ac3"),
    ("in.mov", "alac", "out.mov", "alac"),
])  # fmt: skip
def test_sound_is_encoded_anew_where_players_need_it(tmp_path, source, codec, target, expected):
    recording = write_recording(tmp_path / source, codec)
    is_encoded = pytest.warns(UserWarning, match=rf"{expected} for \.")
    with is_encoded if expected != codec else nullcontext():
        copy_with_sound(recording, tmp_path / target)
    with av.open(str(tmp_path / target)) as container:
        assert [track.codec_context.name for track in container.streams.audio] == [expected] * 2
    for number, (_, samples) in enumerate(tracks_of(tmp_path / target), 1):
        assert len(samples) == pytest.approx(19200, abs=2100)
        spectrum = np.abs(np.fft.rfft(samples[4800:14400]))
        assert np.argmax(spectrum) * 5 == 440 * number


def test_sound_that_is_encoded_anew_keeps_its_gaps(tmp_path):
    times = [*range(4800, 9600, 960), *range(14400, 19200, 960)]
    source = write_recording(tmp_path / "in.mkv", "pcm_s16le", ["Microphone"], times)
    with pytest.warns(UserWarning, match=r"aac for \.mp4"):
        copy_with_sound(source, tmp_path / "out.mp4")
    ((_, samples),) = tracks_of(tmp_path / "out.mp4")
    loudness = np.abs(samples[:19200]).reshape(8, -1).mean(1)
    assert ((loudness > 0.1) == [0, 0, 1, 1, 0, 0, 1, 1]).all()


@pytest.mark.parametrize("target", ["out.mp4", "out.webm"])
@pytest.mark.filterwarnings("ignore:.* opus for .webm")
def test_a_damaged_packet_of_sound_is_left_out(tmp_path, target):
    """As of a broadcast that was received badly."""
    source = write_recording(tmp_path / "in.ts", titles=["Microphone"])
    with av.open(str(source)) as container:
        packet = [bytes(packet) for packet in container.demux(audio=0)][9]
    content = source.read_bytes()
    place = content.index(packet[:16])
    source.write_bytes(content[:place] + bytes(16) + content[place + 16 :])
    copy_with_sound(source, tmp_path / target)
    ((_, samples),) = tracks_of(tmp_path / target)
    assert 15_000 < len(samples) < 22_000


@pytest.mark.parametrize("title", ["Frühstück".encode("latin-1"), "早餐".encode("gbk")])
def test_tags_in_other_encodings_do_not_matter(tmp_path, title):
    path = write_recording(tmp_path / "in.mkv", titles=["t" * len(title)])
    path.write_bytes(path.read_bytes().replace(b"t" * len(title), title))
    assert len(list(open_frames(path))) == 10
    copy_with_sound(path, tmp_path / "out.mkv")
    assert len(tracks_of(tmp_path / "out.mkv")) == 1


def test_a_source_is_closed_if_its_sound_is_refused(tmp_path, monkeypatch):
    source = write_recording(tmp_path / "in.mkv")

    def refuse(*_):
        raise ValueError("no such codec")

    monkeypatch.setattr("ptq4vm.video.sound._add_encoder", refuse)
    with pytest.raises(PTQ4VMError, match="may be the cause") as error:
        open_writer(tmp_path / "out.webm", (48, 64), sound=source)
    assert error.traceback  # keeps what was open
    opened = [file.resolve() for file in Path("/proc/self/fd").glob("*")]  # on Linux
    assert source.resolve() not in opened
    source.unlink()  # Windows refuses that while it is open
