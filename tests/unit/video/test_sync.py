"""Tests of the times of frames and sound in videos that are written from others."""

from fractions import Fraction

import av
import numpy as np
import pytest

from ptq4vm.video import open_frames, open_writer

LATE = [0.5, 0.54, 0.58, 0.7, 0.74, 2.74, 2.78]
"""Seconds at which frames are shown: late, at varying intervals, and one for two seconds."""
SOUND = 4.0
"""Seconds of sound, which goes on after the last frame."""


def write_recording(path):
    """Write grey frames at the times of LATE, and a beep that begins with the first of them."""
    with av.open(str(path), "w") as container:
        video = container.add_stream("libx264", rate=25, options={"bf": "0"})
        video.width, video.height, video.pix_fmt = 96, 64, "yuv420p"
        video.codec_context.time_base = Fraction(1, 1000)
        sound = container.add_stream("aac", rate=48000, layout="mono")
        tone = np.sin(np.arange(int(48000 * SOUND)) / 10, dtype=np.float32)
        tone[: int(48000 * LATE[0])] = 0
        for start in range(0, len(tone), 960):
            samples = av.AudioFrame.from_ndarray(tone[None, start : start + 960], "fltp", "mono")
            samples.sample_rate, samples.pts = 48000, start
            container.mux(sound.encode(samples))
        for number, time in enumerate(LATE):
            picture = av.VideoFrame.from_ndarray(np.full((64, 96), 20 * number, np.uint8), "gray")
            picture.pts, picture.time_base = round(1000 * time), Fraction(1, 1000)
            container.mux(video.encode(picture.reformat(format="yuv420p")))
        container.mux(video.encode(None) + sound.encode(None))
    return path


def times_of(path):
    """Return when each frame is shown, counted from the beep, and when the sound ends."""
    with av.open(str(path)) as container:
        frames = [float(frame.time) for frame in container.decode(video=0)]
    if not av.open(str(path)).streams.audio:
        return frames, None
    with av.open(str(path)) as container:
        beep = end = None
        for frame in container.decode(audio=0):
            loud = np.flatnonzero(np.abs(frame.to_ndarray()[0]) > 0.1)
            if beep is None and len(loud):
                beep = frame.time + loud[0] / frame.sample_rate
            end = frame.time + frame.samples / frame.sample_rate
    return [time - beep for time in frames], end - beep


@pytest.mark.parametrize("source", ["mp4", "mkv", "ts"])
@pytest.mark.parametrize("target", ["mp4", "mov", "mkv", "webm"])
@pytest.mark.filterwarnings("ignore:.* opus for .webm")
@pytest.mark.slow
def test_picture_and_sound_stay_in_sync(tmp_path, source, target):
    recording = write_recording(tmp_path / f"in.{source}")
    reader = open_frames(recording)
    size = (64, 96)
    composite, alpha = tmp_path / f"out.{target}", tmp_path / f"alpha.{target}"
    with (
        open_writer(composite, size, reader.rate, sound=recording) as writer,
        open_writer(alpha, size, reader.rate) as alpha_writer,
    ):
        for time, frame in reader.timed():
            writer.write(frame, time)
            alpha_writer.write(frame[..., 0], time)
        writer.show_until(reader.end)
        alpha_writer.show_until(reader.end)
    expected, end = times_of(recording)
    shown, sound_end = times_of(composite)
    np.testing.assert_allclose(shown, expected, atol=0.01)
    assert sound_end == pytest.approx(end, abs=0.05)
    # Without sound, times count from the beginning of the file. In .ts, sound begins earlier.
    early = 1024 / 48000 if source == "ts" else 0
    np.testing.assert_allclose(times_of(alpha)[0], np.add(LATE, early), atol=0.002)


@pytest.mark.parametrize(("suffix", "end"), [
    ("mp4", 0.2), ("mp4", 3), ("mov", 0.2), ("mov", 3),
    ("mkv", 3),  # which can't store that a frame is shorter than by the frame rate
])  # fmt: skip
def test_the_last_frame_is_shown_as_long_as_in_the_source(tmp_path, suffix, end):
    until = Fraction(end)
    for name in ("in", "out"):
        path = tmp_path / f"{name}.{suffix}"
        with open_writer(path, (64, 96), Fraction(3)) as writer:
            for number in range(5):
                writer.write(np.full((64, 96), 40 * number, np.uint8), Fraction(number, 25))
            writer.show_until(until)
        reader = open_frames(path)
        assert len(list(reader)) == 5
        assert reader.end == pytest.approx(end, abs=0.01)
        assert av.open(str(path)).duration == pytest.approx(1_000_000 * end, abs=10_000)
        until = reader.end
