"""Tests of images as cameras, phones and editors save them."""

import cv2
import numpy as np
import pytest
import tifffile
from PIL import Image

from ptq4vm.data.scan.matte_detection import is_matte_image
from ptq4vm.errors import PTQ4VMError
from ptq4vm.video import open_frames, open_writer
from ptq4vm.video.images import image_size, read_image

PHOTO = Image.fromarray(np.random.default_rng(0).integers(0, 256, (48, 64, 3), np.uint8))


def test_previews_and_gain_maps_are_no_frames(tmp_path):
    small = PHOTO.resize((16, 12))
    PHOTO.save(tmp_path / "a.jpg")
    PHOTO.save(tmp_path / "phone.jpg", "MPO", save_all=True, append_images=[small])
    with Image.open(tmp_path / "phone.jpg") as image:
        assert image.n_frames == 2
    plain = read_image(tmp_path / "a.jpg")
    np.testing.assert_array_equal(read_image(tmp_path / "phone.jpg"), plain)
    with tifffile.TiffWriter(tmp_path / "a.tif") as file:
        file.write(np.asarray(PHOTO), photometric="rgb")
        file.write(np.asarray(small), photometric="rgb", subfiletype=1)
    np.testing.assert_array_equal(read_image(tmp_path / "a.tif"), np.asarray(PHOTO))
    PHOTO.save(tmp_path / "pages.tif", save_all=True, append_images=[PHOTO])
    with pytest.raises(PTQ4VMError, match=r"pages\.tif has 2 frames"):
        read_image(tmp_path / "pages.tif")


@pytest.mark.parametrize("suffix", [".jpg", ".png", ".tif", ".webp"])
def test_a_turned_photograph_has_the_size_that_is_seen(tmp_path, suffix):
    exif = Image.Exif()
    exif[0x0112] = 6
    PHOTO.save(tmp_path / f"a{suffix}")
    PHOTO.save(tmp_path / f"turned{suffix}", exif=exif)
    assert image_size(tmp_path / f"a{suffix}") == (64, 48)
    height, width, _ = read_image(tmp_path / f"turned{suffix}").shape
    assert image_size(tmp_path / f"turned{suffix}") == (width, height)


@pytest.mark.parametrize("name", ["upload", "upload.mp4", "upload.png", "upload.jpg"])
@pytest.mark.parametrize(("saved", "count"), [("a.png", 1), ("a.jpg", 1), ("a.mp4", 3)])
def test_the_content_decides_between_image_and_video(tmp_path, saved, count, name):
    frame = np.full((48, 64, 3), 100, np.uint8)
    if count == 1:
        Image.fromarray(frame).save(tmp_path / saved)
    else:
        with open_writer(tmp_path / saved, (48, 64)) as writer:
            for _ in range(count):
                writer.write(frame)
    frames = list(open_frames((tmp_path / saved).rename(tmp_path / name)))
    np.testing.assert_allclose(frames, [frame] * count, atol=3)


def test_a_scan_passes_over_a_huge_photograph_and_reading_names_it(tmp_path):
    jpeg = bytearray(cv2.imencode(".jpg", np.zeros((8, 8), np.uint8))[1].tobytes())
    place = jpeg.index(b"\xff\xc0") + 5
    jpeg[place : place + 4] = (12240).to_bytes(2) + (16320).to_bytes(2)
    path = tmp_path / "portrait.jpg"
    path.write_bytes(jpeg)
    assert not is_matte_image(path)
    with pytest.raises(PTQ4VMError, match=r"portrait\.jpg is too large"):
        open_frames(path)
