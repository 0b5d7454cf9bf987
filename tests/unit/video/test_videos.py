import os
import sys
from fractions import Fraction
from pathlib import Path

import av
import cv2
import numpy as np
import pytest
from skimage import data

from ptq4vm.errors import OutputError, PTQ4VMError
from ptq4vm.utils import files
from ptq4vm.video import open_frames, open_writer, reader
from ptq4vm.video.pictures import BT709, to_yuv420
from ptq4vm.video.sequences import are_photographs


def write_png(path, frame):
    assert cv2.imwrite(str(path), frame[..., ::-1] if frame.ndim == 3 else frame)


def write_all(path, frames, rate=Fraction(30)):
    with open_writer(path, frames[0].shape[:2], rate) as writer:
        for frame in frames:
            writer.write(frame)


def names(folder):
    return sorted(path.name for path in folder.iterdir())


def test_video_is_read_exactly(video, make_frames):
    reader = open_frames(video)
    assert (reader.width, reader.height, reader.rate, reader.num_frames) == (65, 49, 30, 3)
    np.testing.assert_array_equal(list(reader), make_frames())
    # Each iteration restarts at the first frame.
    np.testing.assert_array_equal(next(iter(reader)), make_frames()[0])


@pytest.mark.parametrize("rotation", [90, 180, -90])
def test_rotated_video_is_read_upright(tmp_path, make_frames, make_video, rotation):
    reader = open_frames(make_video(tmp_path / "turned.mp4", make_frames(), rotation=rotation))
    expected = np.rot90(make_frames(), rotation // 90, (1, 2))
    assert (reader.height, reader.width) == expected.shape[1:3]
    np.testing.assert_array_equal(list(reader), expected)


def test_video_is_decoded_as_asked(video, monkeypatch):
    decoded = []
    convert = reader.to_rgb
    monkeypatch.setattr(reader, "to_rgb", lambda *args: decoded.append(1) or convert(*args))
    frames = iter(open_frames(video))
    assert not decoded  # the size is known without decoding
    next(frames)
    assert len(decoded) == 1
    frames.close()


def test_folder_is_read_in_natural_order(tmp_path, make_frames):
    frames = make_frames(count=5)
    for name, frame in zip(("f2.png", "f10.png", "f1.PNG", "10.png", "9.png"), frames, strict=True):
        write_png(tmp_path / name, frame)
    (tmp_path / "._f1.png").write_bytes(b"no image")
    (tmp_path / "notes.txt").write_text("no image")
    reader = open_frames(tmp_path)
    assert (reader.width, reader.height, reader.num_frames) == (65, 49, 5)
    np.testing.assert_array_equal(list(reader), frames[[4, 3, 2, 0, 1]])


def test_one_image_grey_or_16_bit_or_jpeg(tmp_path, make_frames):
    grey = make_frames()[0, ..., 0]
    write_png(tmp_path / "grey.png", grey)
    write_png(tmp_path / "deep.png", grey.astype(np.uint16) * 257)
    assert cv2.imwrite(str(tmp_path / "a.jpg"), grey)
    expected = np.repeat(grey[..., None], 3, 2).astype(int)
    for name, tolerance in (("grey.png", 0), ("deep.png", 0), ("a.jpg", 6)):
        (frame,) = open_frames(tmp_path / name)
        assert frame.dtype == np.uint8
        np.testing.assert_allclose(frame.astype(int), expected, atol=tolerance)


def test_photographs_are_told_from_frames_by_names_and_pictures(tmp_path):
    astronaut = data.astronaut()
    photographs = [astronaut[:300, :400], data.coffee()[:300, :400], data.chelsea()[:, :400]]
    pan = [astronaut[:300, start : start + 400] for start in (0, 30, 60)]
    numbers = ["0.png", "1.png", "2.png"]
    people = ["anna.png", "ben.png", "chloe 2.png"]
    cases = [
        (photographs, numbers, True),
        (photographs[:1], numbers[:1], False),
        (pan, numbers, False),
        (pan, people, True),
    ]
    for case, (pictures, file_names, expected) in enumerate(cases):
        folder = tmp_path / str(case)
        folder.mkdir()
        for name, picture in zip(file_names, pictures, strict=True):
            write_png(folder / name, picture)
        assert are_photographs(open_frames(folder)) == expected


def test_folder_of_different_sizes(tmp_path, make_frames):
    write_png(tmp_path / "0.png", make_frames()[0])
    write_png(tmp_path / "1.png", make_frames(width=64)[0])
    with pytest.raises(PTQ4VMError, match=r"1\.png is 64x49.*65x49"):
        list(open_frames(tmp_path))


def write_without_frames(path, **stream):
    """Write the head of a video alone, or a container with sound alone."""
    with av.open(str(path), "w", format="matroska") as container:
        track = container.add_stream(**stream)
        if track.type == "video":
            context = track.codec_context
            context.height, context.width, context.pix_fmt = 48, 64, "yuv420p"
            container.start_encoding()
            return
        samples = av.AudioFrame.from_ndarray(np.zeros((1, 800), np.int16), "s16", "mono")
        samples.sample_rate = 8000
        container.mux(track.encode(samples))


UNREADABLE = {
    "missing": lambda path, video: None,
    "folder": lambda path, video: path.mkdir(),
    "truncated": lambda path, video: path.write_bytes(video.read_bytes()[:200]),
    "sound": lambda path, video: write_without_frames(path, codec_name="pcm_s16le", rate=8000),
    "frameless": lambda path, video: write_without_frames(path, codec_name="libx264", rate=30),
    "empty": lambda path, video: path.write_bytes(b""),
    **dict.fromkeys(
        ("mp4", "txt", "png", "a:b"), lambda path, video: path.write_bytes(b"Just words.\n" * 50)
    ),
}


@pytest.mark.parametrize("kind", UNREADABLE)
def test_unreadable(tmp_path, video, kind):
    UNREADABLE[kind](tmp_path / f"bad.{kind}", video)
    with pytest.raises(PTQ4VMError, match=r"bad\."):
        open_frames(tmp_path / f"bad.{kind}")


def test_user_names_with_a_colon(tmp_path, make_frames, make_video):
    path = make_video(tmp_path / "in.mkv", make_frames()).rename(tmp_path / "http:b.mkv")
    assert open_frames(path).num_frames == 3


@pytest.mark.parametrize("suffix", ["mp4", "mkv", "webm", "no264"])
def test_video_round_trip_pads_odd_sizes(tmp_path, make_frames, monkeypatch, suffix):
    if suffix == "no264":
        monkeypatch.setattr(av, "codecs_available", {"mpeg4"})
        suffix = "mkv"
    frames = make_frames()
    write_all(tmp_path / f"out.{suffix}", frames, Fraction(30000, 1001))
    reader = open_frames(tmp_path / f"out.{suffix}")
    assert (reader.width, reader.height, reader.num_frames) == (66, 50, 3)
    assert float(reader.rate) == pytest.approx(29.97, abs=1e-2)
    padded = np.pad(frames, ((0, 0), (0, 1), (0, 1), (0, 0)), mode="edge")
    # Compare channel means: chroma subsampling changes single pixels, a wrong color matrix whole
    # channels.
    error = np.abs(np.array(list(reader), int) - padded.astype(int))
    assert error.mean((0, 1, 2)).max() < 3
    assert names(tmp_path) == [f"out.{suffix}"]


def test_grey_frames_are_written_as_the_grey_of_rgb_ones(tmp_path):
    """Compare grey frames, written as planes directly, with the library's RGB conversion."""
    ramp = np.tile(np.arange(255, dtype=np.uint8), (33, 1))  # odd size
    write_all(tmp_path / "grey.mkv", [ramp] * 3)
    write_all(tmp_path / "rgb.mkv", [np.repeat(ramp[..., None], 3, 2)] * 3)
    grey = next(iter(open_frames(tmp_path / "grey.mkv"))).astype(int)
    rgb = next(iter(open_frames(tmp_path / "rgb.mkv"))).astype(int)
    assert np.abs(grey - rgb).max() <= 2
    assert np.ptp(grey, axis=2).max() == 0
    np.testing.assert_allclose(grey[:33, :255, 0], ramp.astype(int), atol=3)

    black_over_white = np.zeros((64, 64), np.uint8)
    black_over_white[32:] = 255
    write_all(tmp_path / "b.mp4", [black_over_white] * 2)
    frame = next(iter(open_frames(tmp_path / "b.mp4")))
    np.testing.assert_array_equal(frame[:24], 0)
    np.testing.assert_array_equal(frame[-24:], 255)


def test_colors_are_encoded_as_by_ffmpeg(make_frames):
    frame = make_frames(height=64, width=96)[0]
    picture = av.VideoFrame.from_ndarray(frame, format="rgb24")
    expected = picture.reformat(format="yuv420p", dst_colorspace=BT709).to_ndarray().astype(int)
    error = np.abs(to_yuv420(frame) - expected)
    assert error[:64].max() <= 1
    assert error[64:].mean() < 1


def test_folder_round_trip(tmp_path, make_frames):
    frames = make_frames()
    folder = tmp_path / "deep" / "out"
    write_all(folder, frames)
    assert names(folder) == ["0000.png", "0001.png", "0002.png"]
    np.testing.assert_array_equal(list(open_frames(folder)), frames)
    # All earlier frames are replaced, even if there were more.
    write_all(folder, frames[:1, ..., 0])
    assert names(folder.parent) == ["out"]
    assert names(folder) == ["0000.png"]
    image = cv2.imread(str(folder / "0000.png"), cv2.IMREAD_UNCHANGED)
    np.testing.assert_array_equal(image, frames[0, ..., 0])


def test_what_a_system_leaves_in_a_folder_is_no_obstacle(tmp_path, make_frames):
    write_all(tmp_path / "out", make_frames())
    for name in (".DS_Store", "._0000.png", "Thumbs.db"):
        (tmp_path / "out" / name).write_bytes(b"view of the folder")
    write_all(tmp_path / "out", make_frames()[:1])
    assert names(tmp_path / "out") == ["0000.png"]


def test_folder_with_other_files_is_kept(tmp_path, make_frames):
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "thesis.tex").write_text("years")
    with pytest.raises(PTQ4VMError, match=r"thesis\.tex"):
        open_writer(tmp_path / "out", (49, 65))
    assert names(tmp_path) == ["out"]


def test_one_image_out(tmp_path, make_frames):
    write_all(tmp_path / "a.png", make_frames()[:1])
    np.testing.assert_array_equal(next(iter(open_frames(tmp_path / "a.png"))), make_frames()[0])
    with pytest.raises(PTQ4VMError, match="a single image"):
        write_all(tmp_path / "b.png", make_frames())
    assert names(tmp_path) == ["a.png"]


def write_and_raise(path, frame):
    with open_writer(path, (49, 65)) as writer:
        writer.write(frame)
        raise KeyboardInterrupt


@pytest.mark.parametrize("name", ["out.mp4", "out.mkv", "out.webm", "out", "out.png"])
def test_nothing_is_left_after_an_error_but_earlier_output(tmp_path, make_frames, name):
    wrong = make_frames(width=64)[0], make_frames()[0].astype(np.float32)
    for before in ([], [name]):
        with pytest.raises(KeyboardInterrupt):
            write_and_raise(tmp_path / name, make_frames()[0])
        with pytest.raises(PTQ4VMError, match="no frame to write"):
            open_writer(tmp_path / name, (49, 65)).close()
        for frame in wrong:
            with (
                pytest.raises(PTQ4VMError, match="uint8 frames of"),
                open_writer(tmp_path / name, (49, 65)) as writer,
            ):
                writer.write(frame)
        assert names(tmp_path) == before
        if not before:
            write_all(tmp_path / name, make_frames()[:1])
            first = next(iter(open_frames(tmp_path / name)))
    np.testing.assert_array_equal(next(iter(open_frames(tmp_path / name))), first)


@pytest.mark.parametrize("name", ["out.avi", "out.gif", "out.v2"])
def test_unknown_suffix(tmp_path, name):
    with pytest.raises(PTQ4VMError, match=r"\.mp4, \.mkv, \.webm.* slash"):
        open_writer(tmp_path / name, (49, 65))


@pytest.mark.skipif(sys.platform != "win32", reason="other systems replace open files")
def test_a_file_that_a_player_has_open_is_refused_before_any_frame(tmp_path, make_frames):
    write_all(tmp_path / "out.mp4", make_frames())
    with (tmp_path / "out.mp4").open("rb"), pytest.raises(PTQ4VMError, match="Close the program"):
        open_writer(tmp_path / "out.mp4", (49, 65))
    write_all(tmp_path / "out.mp4", make_frames()[:1])
    assert open_frames(tmp_path / "out.mp4").count() == 1


def test_a_slash_makes_a_folder_of_a_name_with_a_dot(tmp_path, make_frames):
    """As versions of shots have it."""
    write_all(f"{tmp_path}/sh010.v002/", make_frames())
    assert names(tmp_path / "sh010.v002") == ["0000.png", "0001.png", "0002.png"]


@pytest.mark.parametrize("name", ["out.mp4", "out"])
def test_no_permission(tmp_path, name):
    (tmp_path / "file").write_text("in the way")
    with pytest.raises(OutputError, match=rf"write {name}") as caught:
        open_writer(tmp_path / "file" / name, (49, 65))
    assert f"file{os.sep}{name}" in caught.value.details
    if sys.platform != "win32" and os.geteuid() != 0:  # Windows and root ignore the mode
        (tmp_path / "locked").mkdir(mode=0o500)
        with pytest.raises(PTQ4VMError, match=rf"write {name}"):
            open_writer(tmp_path / "locked" / name, (49, 65))


def test_full_disk(tmp_path, make_frames, monkeypatch):
    writer = open_writer(tmp_path / "out.mkv", (49, 65))

    def full(*_):
        raise OSError(28, "No space left")

    monkeypatch.setattr(type(writer._part), "replace", full)
    with pytest.raises(PTQ4VMError, match="No space left"), writer:
        writer.write(make_frames()[0])
    assert names(tmp_path) == []


@pytest.mark.parametrize("suffix", [".mp4", ".mkv", ".webm"])
def test_frames_keep_their_times(tmp_path, make_frames, suffix):
    times = [Fraction(0), Fraction(1, 24), Fraction(1, 4), Fraction(1)]
    frame = make_frames()[0]
    path = tmp_path / f"uneven{suffix}"
    with open_writer(path, frame.shape[:2], Fraction(24)) as writer:
        for time in times:
            writer.write(frame, time)
    times_read = [float(time) for time, _ in open_frames(path).timed()]
    assert times_read == pytest.approx([float(time) for time in times], abs=1e-3)


@pytest.mark.parametrize("suffix", [".mov", ".mp4", ".mkv", ".webm"])
def test_the_timecode_of_a_take_is_kept(tmp_path, make_frames, suffix):
    path = tmp_path / f"take{suffix}"
    with open_writer(path, (49, 65), Fraction(30000, 1001), timecode="10:11:12;13") as writer:
        writer.write(make_frames()[0])
    assert open_frames(path).timecode == "10:11:12;13"
    # Editing programs look for a track of its own.
    kinds = [stream.type for stream in av.open(str(path)).streams]
    assert ("data" in kinds) == (suffix in (".mov", ".mp4"))


@pytest.mark.parametrize("suffix", [".mov", ".mp4", ".mkv", ".webm"])
@pytest.mark.parametrize("date", ["2024-05-01T10:00:00.000000Z", "2024-05-01T12:00:00+0200"])
def test_the_date_of_a_recording_is_kept(tmp_path, make_frames, suffix, date):
    path = tmp_path / f"take{suffix}"
    with open_writer(path, (49, 65), recorded=date) as writer:
        writer.write(make_frames()[0])
    assert open_frames(path).recorded == "2024-05-01T10:00:00.000000Z"


@pytest.mark.parametrize("name", ["cut.mov", "cut.webm"])
def test_frames_with_alpha_say_how_their_colors_are_stored(tmp_path, make_frames, name):
    frame = make_frames()[0]
    with open_writer(tmp_path / name, (49, 65), alpha=True) as writer:
        writer.write(np.dstack([frame, frame[..., :1]]))
    with av.open(str(tmp_path / name)) as container:
        decoded = next(container.decode(video=0))
    assert {decoded.colorspace, decoded.color_primaries, decoded.color_trc} == {1}


@pytest.mark.parametrize("suffix", [".mov", ".mp4"])
def test_web_pages_can_play_a_video_before_it_is_loaded(tmp_path, make_frames, suffix):
    path = tmp_path / f"take{suffix}"
    with open_writer(path, (49, 65)) as writer:
        writer.write(make_frames()[0])
    content = path.read_bytes()
    assert content.index(b"moov") < content.index(b"mdat")


def test_a_clock_of_milliseconds_is_a_constant_rate(tmp_path, make_frames):
    frame, rate = make_frames()[0], Fraction(30000, 1001)
    path = tmp_path / "steady.mp4"
    with open_writer(path, frame.shape[:2], rate) as writer:
        for number in range(20):
            writer.write(frame, Fraction(round(number / rate * 1000), 1000))
    reader = open_frames(path)
    assert reader.rate == rate
    assert [time for time, _ in reader.timed()] == [number / rate for number in range(20)]


@pytest.mark.parametrize("after", [False, True])
@pytest.mark.parametrize("step", [0, 1])
def test_a_folder_that_is_replaced_is_there_whole(tmp_path, make_frames, monkeypatch, step, after):
    """Interrupt before or after each of the two renames that replace the folder."""
    frames = make_frames()
    write_all(tmp_path / "out", frames[:1])
    rename, steps = Path.rename, []

    def interrupted(self, target):
        steps.append(target)
        if len(steps) == step + 1 and not after:
            raise KeyboardInterrupt
        moved = rename(self, target)
        if len(steps) == step + 1:
            raise KeyboardInterrupt
        return moved

    monkeypatch.setattr(Path, "rename", interrupted)
    with pytest.raises(KeyboardInterrupt):
        write_all(tmp_path / "out", frames)
    files._remove_made()  # runs at process exit
    assert names(tmp_path) == ["out"]
    assert len(names(tmp_path / "out")) == (3 if step and after else 1)
