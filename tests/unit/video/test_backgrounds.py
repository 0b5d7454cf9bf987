from fractions import Fraction
from itertools import islice

import numpy as np
import pytest
from coded import encode, number_of, numbered
from PIL import Image

from ptq4vm.video import open_background, open_frames, open_writer
from ptq4vm.video.backgrounds import Background, cover_crop, parse_color


@pytest.mark.parametrize(
    ("text", "color"),
    [
        ("#0a80FF", (10, 128, 255)),
        ("Black", (0, 0, 0)),
        ("#12345", None),
        ("#1234567", None),
        ("beach.jpg", None),
    ],
)
def test_parse_color(text, color):
    assert parse_color(text) == color


@pytest.mark.parametrize("shape", [(10, 300), (300, 10), (49, 65), (98, 130), (1, 1), (480, 640)])
def test_cover_crop_fills_the_frame(shape):
    assert cover_crop(np.zeros((*shape, 3), np.uint8), (49, 65)).shape == (49, 65, 3)


def test_cover_crop_keeps_the_middle():
    image = np.zeros((20, 60, 3), np.uint8)
    image[:, 20:40] = 255
    np.testing.assert_array_equal(cover_crop(image, (20, 20)), 255)
    np.testing.assert_array_equal(cover_crop(image, (10, 10)), 255)


@pytest.mark.parametrize(
    ("rate", "shown"),
    [(30, [0, 1, 2, 0, 1, 2, 0]), (15, [0, 2, 1, 0, 2, 1, 0]), (60, [0, 0, 1, 1, 2, 2, 0])],
)
def test_video_plays_at_its_own_speed(video, make_frames, rate, shown):
    backgrounds = list(islice(open_background(video, (49, 65), Fraction(rate)), 7))
    np.testing.assert_array_equal(backgrounds, make_frames()[shown])
    assert open_frames(video).rate == 30


def test_video_plays_by_time_where_the_source_pauses(video, make_frames):
    """Screen recordings, for example, have no frames while the picture stands still."""
    background = Background(video, (49, 65), Fraction(30))
    frames = make_frames()  # three, at 30 a second
    shown = {0: 0, 33: 1, 67: 2, 1000: 0, 1050: 1, 60_067: 2, 60_000: 0}
    for milliseconds, number in shown.items():
        picture = background.at(Fraction(milliseconds, 1000))
        np.testing.assert_array_equal(picture, frames[number])


def test_folder_plays_at_the_rate_of_the_source(tmp_path, make_frames):
    with open_writer(tmp_path / "behind", (49, 65)) as writer:
        for frame in make_frames():
            writer.write(frame)
    backgrounds = list(islice(open_background(tmp_path / "behind", (49, 65), Fraction(50)), 5))
    np.testing.assert_array_equal(backgrounds, make_frames()[[0, 1, 2, 0, 1]])


@pytest.mark.parametrize("rate", [12, 30, 50])
@pytest.mark.parametrize("first", [1, 2, 3, 8, 1000])
@pytest.mark.slow
def test_a_background_may_begin_in_the_middle(video, rate, first):
    whole = open_background(video, (49, 65), Fraction(rate))
    part = open_background(video, (49, 65), Fraction(rate), first)
    expected = list(islice(whole, first, first + 9))
    np.testing.assert_array_equal(list(islice(part, 9)), expected)


def test_a_gif_shows_each_frame_for_its_own_delay(tmp_path):
    red, *others = (Image.new("RGB", (16, 16), color) for color in ("red", "lime", "blue"))
    red.save(tmp_path / "a.gif", save_all=True, append_images=others, duration=[100, 500, 200])
    frames = islice(open_background(tmp_path / "a.gif", (16, 16), Fraction(10)), 17)
    assert "".join("rgb"[frame[0, 0].argmax()] for frame in frames) == 2 * "rgggggbb" + "r"


def test_a_video_with_pauses_holds_its_frames_in_any_order_of_times(tmp_path):
    starts = [40 * number + 5000 * (number >= 10) for number in range(30)]
    path = encode(tmp_path / "a.mkv", numbered(30), "libx264", times=starts, rate=25)
    background = Background(path, numbered(1)[0].shape[:2], Fraction(25))
    for time in (0, 370, 3000, 5390, 5410, 6190, 4000, 50, 5700):
        expected = np.searchsorted(starts, time, "right") - 1
        assert number_of(background.at(Fraction(time, 1000))) == expected


def test_transparent_parts_of_a_background_are_black(tmp_path):
    pixels = np.full((2, 3, 4), 200, np.uint8)
    pixels[..., 3] = (0, 51, 255)
    Image.fromarray(pixels).save(tmp_path / "0.png")
    for path in (tmp_path / "0.png", tmp_path):
        picture = Background(path, (2, 3), Fraction(25)).at(Fraction(0))
        assert picture[0, :, 0].tolist() == [0, 40, 200]
