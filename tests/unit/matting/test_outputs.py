from fractions import Fraction
from unittest.mock import Mock

import av
import cv2
import numpy as np
import pytest
from PIL import Image, ImageOps
from skimage import data

from ptq4vm.deploy.backends import PyTorchBackend
from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting import MatteOutputs, auto_downsample_ratio, matte, matte_video, outputs
from ptq4vm.video import open_frames


@pytest.fixture
def model(model):
    """Run the network of the tests in PyTorch, without exporting it."""
    return PyTorchBackend(model)


def read(folder):
    paths = sorted(folder.iterdir())
    return np.array([cv2.imread(str(path), cv2.IMREAD_UNCHANGED) for path in paths])


def read_rgb(folder):
    return read(folder)[..., ::-1]


def expected_alpha(frames):
    alpha = (frames.astype(np.float64).mean(-1) / 255 > 0.5).astype(np.float64)
    alpha[:, 0, 0] = np.arange(len(frames)) / 10
    return alpha


def expected_composite(frames, bgr):
    alpha = np.round(255 * expected_alpha(frames))[..., None] / 255
    return np.round((255.0 - frames) * alpha + np.asarray(bgr, float) * (1 - alpha))


def test_images_of_alpha_and_foreground(tmp_path, model, video, make_frames):
    frames = make_frames()
    places = {name: tmp_path / name for name in ("alpha", "foreground", "cutout")}
    assert matte_video(model, video, **places).frames == 3
    # The top left pixel depends on the state and on rounding: 0.1 is 25.5, 0.2 is 51.
    alpha = np.round(255 * expected_alpha(frames))
    np.testing.assert_array_equal(read(places["alpha"]), alpha)
    np.testing.assert_array_equal(read_rgb(places["foreground"]), 255 - frames)
    cutout = read(places["cutout"])
    np.testing.assert_array_equal(cutout[..., 3], alpha)
    people = alpha > 0
    np.testing.assert_array_equal(cutout[..., 2::-1][people], 255 - frames[people])
    assert {path.name for path in tmp_path.iterdir()} == {"in.mkv", *places}


def test_composite_before_colors_images_and_videos(tmp_path, model, video, make_frames, make_video):
    wide_image = make_frames(49, 101, 1, seed=5)[0]
    cv2.imwrite(str(tmp_path / "b.png"), wide_image[..., ::-1])
    video_frames = make_frames(count=2, seed=5)
    make_video(tmp_path / "b.mkv", video_frames)
    for number, (background, bgr) in enumerate((
        ("green", (120, 255, 155)),
        ("#0A80ff", (10, 128, 255)),
        (tmp_path / "b.png", wide_image[:, 18:83]),
        (str(tmp_path / "b.mkv"), video_frames[[0, 1, 0]]),
    )):  # fmt: skip
        matte_video(model, video, composite=tmp_path / str(number), background=background)
        expected = expected_composite(make_frames(), bgr)
        np.testing.assert_array_equal(read_rgb(tmp_path / str(number)), expected)


def test_progress_and_ratio(tmp_path, model, video):
    calls = []

    def progress(done, total):
        calls.append((done, total))

    matte_video(model, video, tmp_path / "a", downsample_ratio=0.5, progress=progress)
    assert calls == [(1, 3), (2, 3), (3, 3)]
    assert model.network.ratios == [0.5] * 3
    assert model.network.downsample_ratio == 1.0
    assert auto_downsample_ratio(49, 65) == 1
    assert auto_downsample_ratio(1080, 1920) == pytest.approx(512 / 1920)
    for ratio in (0, 1.5, float("nan")):
        with pytest.raises(PTQ4VMError, match="downsample ratio"):
            matte_video(model, video, alpha=tmp_path / "a", downsample_ratio=ratio)


def test_a_working_size_stands_for_a_ratio(tmp_path, model, video):
    matte_video(model, video, tmp_path / "a", working_size=26)
    matte_video(model, video, tmp_path / "a", working_size=512)
    assert model.network.ratios == [26 / 65] * 3 + [1] * 3
    with pytest.raises(PTQ4VMError, match="in pixels"):
        matte_video(model, video, tmp_path / "a", working_size=0)
    with pytest.raises(PTQ4VMError, match="Leave one of them out"):
        matte_video(model, video, tmp_path / "a", working_size=26, downsample_ratio=0.5)


def two_shots(make_frames):
    """Create two shots of five and four frames with sensor noise."""
    pictures = make_frames(count=2, seed=3)
    noise = np.random.default_rng(0).integers(0, 3, (9, 49, 65, 3), dtype=np.uint8)
    return pictures[[0] * 5 + [1] * 4] + noise


def test_cuts_of_videos_are_found_listed_and_counted(tmp_path, model, make_frames, make_video):
    source = make_video(tmp_path / "in.mkv", two_shots(make_frames))
    listed = tmp_path / "cuts.txt"
    listed.write_text("2\n0.233  # the frame at 7/30 s\n")
    for cuts, expected in (("auto", (5,)), ("off", ()), (listed, (2, 7)), (str(listed), (2, 7))):
        report = matte_video(model, source, alpha=tmp_path / "a", cuts=cuts)
        assert report == (9, expected)
        frames_since_cut = read(tmp_path / "a")[:, 0, 0] / 25.5
        assert [n for n in range(1, 9) if frames_since_cut[n] == 0] == list(expected)
    listed.write_text("2\n9\n1:00\n")
    with pytest.warns(UserWarning, match=r"cuts\.txt has 2 cuts after"):
        matte_video(model, source, alpha=tmp_path / "a", cuts=listed)
    with pytest.raises(PTQ4VMError, match="auto, off or a file"):
        matte_video(model, source, alpha=tmp_path / "a", cuts="on")
    with pytest.raises(PTQ4VMError, match="auto, off or numbers"):
        list(matte(model.network, [], cuts="on"))


def test_each_photograph_of_a_folder_is_matted_by_itself(tmp_path, model):
    (tmp_path / "photos").mkdir()
    photographs = (data.astronaut(), data.coffee(), data.chelsea())
    for number, picture in enumerate(photographs):
        small = cv2.resize(picture, (192, 128), interpolation=cv2.INTER_AREA)
        cv2.imwrite(str(tmp_path / "photos" / f"{number:04d}.png"), small[..., ::-1])
    with pytest.warns(UserWarning, match=r"photographs.* --cuts off"):
        matte_video(model, tmp_path / "photos", alpha=tmp_path / "a")
    assert read(tmp_path / "a")[:, 0, 0].tolist() == [0, 0, 0]
    matte_video(model, tmp_path / "photos", alpha=tmp_path / "b", cuts="off")
    assert read(tmp_path / "b")[:, 0, 0].tolist() == [0, 26, 51]


@pytest.mark.parametrize("names", [("a", "c"), ("a.mp4", "c.mkv")])
def test_no_partial_output_after_a_failure(tmp_path, model, video, names):
    def fail(done, total):
        if done == 2:
            raise KeyboardInterrupt

    places = [tmp_path / name for name in names]
    with pytest.raises(KeyboardInterrupt):
        matte_video(model, video, *places, downsample_ratio=0.5, progress=fail)
    assert [path.name for path in tmp_path.iterdir()] == ["in.mkv"]
    assert model.network.downsample_ratio == 1.0


def test_notes_on_the_source_are_warnings(tmp_path, model, video, monkeypatch):
    monkeypatch.setattr("ptq4vm.video.reader.VideoReader.notes", ("one frame is damaged",))
    with pytest.warns(UserWarning, match="one frame is damaged"):
        report = matte_video(model, video, alpha=tmp_path / "a")
    assert report == (3, ())
    assert report.notes == ("one frame is damaged",)


@pytest.mark.parametrize(("source", "outputs", "message"), [
    ("in.mkv", {}, "--alpha"),
    ("in.mkv", {"alpha": "x/../in.mkv"}, "in.mkv is an input"),
    ("in.mkv", {"alpha": "a.mp4", "composite": "a.mp4"}, r"a\.mp4 .* alpha .* composite"),
    ("in.mkv", {"composite": "c.mp4", "background": "mauve-ish"}, "mauve-ish.*#rrggbb, green"),
    ("gone.mp4", {"alpha": "a"}, r"gone\.mp4 does not exist"),
    ("in.mkv", {"alpha": "a.mp4", "composite": "c.gif"}, r"c\.gif"),
    ("in.mkv", {"cutout": "cut.mp4"}, r"cut\.mp4 .*\.mov, \.webm"),
])  # fmt: skip
@pytest.mark.usefixtures("video")
def test_bad_calls(tmp_path, model, monkeypatch, source, outputs, message):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(PTQ4VMError, match=message):
        matte_video(model, source, **outputs)
    assert [path.name for path in tmp_path.iterdir()] == ["in.mkv"]


def test_composite_and_cutout_have_the_sources_sound(tmp_path, model, video, monkeypatch):
    writer = Mock(side_effect=outputs.open_writer)
    monkeypatch.setattr(outputs, "open_writer", writer)
    names = {"composite": "over.mp4", "cutout": "cut.mov", "alpha": "alpha.mp4"}
    matte_video(model, video, **{name: tmp_path / path for name, path in names.items()})
    matte_video(model, video, composite=tmp_path / "silent.mp4", sound=False)
    sounds = {call.args[0].name: call.kwargs["sound"] for call in writer.call_args_list}
    assert sounds == {"over.mp4": video, "cut.mov": video, "alpha.mp4": None, "silent.mp4": None}


@pytest.fixture
def person():
    """Return a photograph's matte with a disc as the person, with an edge of some pixels."""
    photo = np.ascontiguousarray(data.astronaut()[:128, :192])
    disc = cv2.circle(np.zeros((128, 192), np.uint8), (96, 64), 40, 255, -1)
    return outputs.Matte(photo, photo, cv2.GaussianBlur(disc, (5, 5), 0), time=Fraction(0))


def composite(rgba, background):
    alpha = rgba[..., 3:] / 255
    return rgba[..., :3] * alpha + background * (1 - alpha)


@pytest.mark.parametrize("name", ["cut.png", "cut.mov", "cut.webm"])
def test_cutouts_do_not_contain_the_room(tmp_path, person, name):
    Image.fromarray(person.frame).save(tmp_path / "room.png")
    reader = open_frames(tmp_path / "room.png")
    with MatteOutputs(cutout=tmp_path / name).writing(reader) as write:
        write(person)
    hidden = next(iter(open_frames(tmp_path / name)))  # without alpha, as some players show it
    near = cv2.dilate(person.pha, np.ones((17, 17), np.uint8)) > 0
    assert near.mean() < 0.5
    assert hidden[~near].max() < 3
    inside = person.pha == 255
    assert np.abs(hidden[inside].astype(int) - person.frame[inside]).mean() < 5


@pytest.mark.parametrize("background", [0, 255])
def test_cutouts_have_clean_edges_when_they_are_scaled(person, background):
    person = person._replace(pha=255 * (person.pha > 127).astype(np.uint8))
    cutout = outputs.cut_out(person)
    half = cv2.resize(cutout, (96, 64), interpolation=cv2.INTER_AREA)
    whole = composite(np.dstack([person.fgr, person.pha]), background)
    expected = cv2.resize(whole, (96, 64), interpolation=cv2.INTER_AREA)
    edge = (half[..., 3] > 0) & (half[..., 3] < 255)
    error = np.abs(composite(half, background) - expected)[edge]
    with_black = np.where(person.pha[..., None] > 0, cutout, 0)
    dark = composite(cv2.resize(with_black, (96, 64), interpolation=cv2.INTER_AREA), background)
    assert error.mean() < np.abs(dark - expected)[edge].mean() / 4


def test_faint_alpha_does_not_show_the_room(person):
    foggy = person._replace(pha=np.maximum(person.pha, 5))
    cutout = outputs.cut_out(foggy)
    assert not cutout[:16, :, :3].any()
    np.testing.assert_array_equal(cutout[..., 3], foggy.pha)


def test_premultiplied_cutouts_are_the_picture_over_black(tmp_path, person, model, video):
    cutout = outputs.cut_out(person, "premultiplied")
    expected = composite(np.dstack([person.fgr, person.pha]), 0)
    np.testing.assert_allclose(cutout[..., :3], expected, atol=0.51)
    matte_video(model, video, cutout=tmp_path / "cut", cutout_alpha="premultiplied")
    cut = read(tmp_path / "cut")
    assert (cut[..., :3].max(-1) <= cut[..., 3]).all()


@pytest.mark.parametrize(("name", "decoder", "tolerance"), [
    ("cut.mov", "prores", 2), ("cut.webm", "libvpx-vp9", 8),
])  # fmt: skip
def test_foreground_and_alpha_in_one_video(
    tmp_path, model, video, make_frames, name, decoder, tolerance
):
    path = tmp_path / name
    assert matte_video(model, video, cutout=path).frames == 3
    with av.open(str(path)) as container:
        codec = av.codec.CodecContext.create(decoder, "r")
        codec.extradata = container.streams.video[0].codec_context.extradata
        packets = [packet for packet in container.demux(video=0) if packet.size]
        frames = []
        for packet in (*packets, None):
            frames.extend(codec.decode(packet))
        alphas = [frame.to_ndarray(format="rgba")[:49, :65, 3] for frame in frames]
    expected = 255 * expected_alpha(make_frames())
    assert np.abs(np.stack(alphas) - expected).mean() < tolerance


@pytest.mark.parametrize(("name", "mode", "orientation"), [
    ("a.png", "RGBA", 1), ("a.png", "LA", 1), ("a.png", "P", 1), ("a.png", "RGBA", 6),
    ("a.webp", "RGBA", 6), ("a.tif", "RGBA", 1), ("a.tif", "RGBA", 6),
])  # fmt: skip
def test_what_is_transparent_in_a_picture_stays_so(model, tmp_path, name, mode, orientation):
    """The network takes all of a white picture for a person, but for its first pixel."""
    pixels = np.full((24, 32, 4), 255, np.uint8)
    pixels[:8, :, 3], pixels[8:12, :, 3] = 0, 200
    exif = Image.Exif()
    exif[0x0112] = orientation
    picture = Image.fromarray(pixels)
    picture.convert(mode).save(tmp_path / name, exif=exif, lossless=True, exact=True)
    picture.info["exif"] = exif.tobytes()
    expected = np.array(ImageOps.exif_transpose(picture))[..., 3]
    matte_video(model, tmp_path / name, alpha=tmp_path / "alpha.png")
    np.testing.assert_array_equal(np.array(Image.open(tmp_path / "alpha.png"))[1:], expected[1:])


def test_each_frame_of_a_folder_keeps_its_transparency_and_hides_its_colors(model, tmp_path):
    (tmp_path / "in").mkdir()
    for number in range(3):
        pixels = np.full((24, 32, 4), 255, np.uint8)
        pixels[:, : 8 * number] = (255, 0, 0, 0)
        Image.fromarray(pixels).save(tmp_path / "in" / f"{number:04d}.png")
    options = {"composite": tmp_path / "over", "background": "blur", "cuts": "off"}
    matte_video(model, tmp_path / "in", alpha=tmp_path / "alpha", **options)
    assert (read(tmp_path / "alpha")[:, 1] == 0).sum(1).tolist() == [0, 8, 16]
    assert np.ptp(read(tmp_path / "over"), axis=-1).max() == 0, "nothing is red"


@pytest.mark.parametrize(("suffix", "kind", "tolerance"), [
    (".jpg", "JPEG", 3), (".JPEG", "JPEG", 3), (".webp", "WEBP", 0), (".tif", "TIFF", 0),
    (".bmp", "BMP", 0),
])  # fmt: skip
def test_a_composite_is_written_in_usual_image_formats(
    model, make_frames, tmp_path, suffix, kind, tolerance
):
    source, target = tmp_path / "in.png", tmp_path / f"over{suffix}"
    Image.fromarray(make_frames()[0] // 4 + 190).save(source)
    matte_video(model, source, composite=tmp_path / "over.png", background="black")
    matte_video(model, source, composite=target, background="black")
    with Image.open(target) as written, Image.open(tmp_path / "over.png") as expected:
        assert written.format == kind
        assert np.abs(np.array(written, int) - np.array(expected)).mean() <= tolerance
    with pytest.raises(PTQ4VMError, match="can't hold alpha"):
        matte_video(model, source, cutout=target)
