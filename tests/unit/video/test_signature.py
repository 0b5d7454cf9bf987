"""Tests of how writers tell their own files from the user's."""

import shutil

import av
import cv2
import numpy as np
import pytest
from coded import encode, numbered
from PIL import Image

from ptq4vm.errors import OutputError
from ptq4vm.video import open_writer
from ptq4vm.video.signature import is_signed

FRAMES = numbered(3)


def write(path, frames=FRAMES, **options):
    with open_writer(path, (64, 96), **options) as writer:
        for frame in frames:
            writer.write(frame)
    return path


@pytest.mark.parametrize("suffix", [".mp4", ".mov", ".mkv", ".webm"])
def test_a_signed_video_decodes_without_complaint_and_an_edit_is_noticed(tmp_path, suffix):
    path = write(tmp_path / f"a{suffix}")
    assert is_signed(path)
    level = av.logging.get_level()
    av.logging.set_level(av.logging.WARNING)
    try:
        with av.logging.Capture() as logs, av.open(str(path)) as container:
            assert len(list(container.decode())) == 3
    finally:
        av.logging.set_level(level)
    assert logs == []
    path.write_bytes(path.read_bytes().replace(b"Lavf", b"Mine"))
    assert not is_signed(path)


def test_a_signed_png_is_valid(tmp_path):
    path = write(tmp_path / "a.png", FRAMES[:1])
    assert is_signed(path)
    with Image.open(path) as image:
        image.verify()
    with Image.open(path) as image:
        np.testing.assert_array_equal(image, FRAMES[0])


@pytest.mark.parametrize("name", ["0001.png", "0099.png", "copy.png"])
def test_a_folder_with_a_frame_of_the_user_stays(tmp_path, name):
    folder = write(tmp_path / "out", comment="job")
    write(folder, comment="job")
    if name == "copy.png":
        shutil.copy(folder / "0000.png", folder / name)
    else:
        Image.fromarray(FRAMES[2]).save(folder / name)
    before = {file: file.read_bytes() for file in folder.iterdir()}
    with pytest.raises(OutputError, match=name):
        write(folder)
    assert {file: file.read_bytes() for file in folder.iterdir()} == before


def test_a_writer_replaces_neither_its_sound_nor_its_part(tmp_path):
    path = encode(tmp_path / "a.mp4", FRAMES, "libx264")
    with pytest.raises(OutputError, match="input"):
        write(path, sound=path)
    writer = open_writer(path, (64, 96), overwrite=True)
    with pytest.raises(OutputError, match="input"), writer:
        writer.append(path)


@pytest.mark.parametrize("suffix", [".jpg", ".webp", ".tif", ".bmp"])
def test_other_images_are_signed_and_decode_as_without_the_signature(tmp_path, suffix):
    signed = write(tmp_path / f"signed{suffix}", FRAMES[:1])
    plain = tmp_path / f"plain{suffix}"
    cv2.imwrite(str(plain), FRAMES[0])
    assert is_signed(signed)
    assert not is_signed(plain)
    with Image.open(signed) as image, Image.open(plain) as expected:
        np.testing.assert_array_equal(image, expected)
    np.testing.assert_array_equal(cv2.imread(str(signed)), cv2.imread(str(plain)))


@pytest.mark.parametrize("name", ["a.mp4", "a.jpg"])
def test_a_file_of_the_user_that_appears_during_the_work_stays(tmp_path, name):
    path = tmp_path / name
    writer = open_writer(write(path, FRAMES[:1]), (64, 96))
    writer.write(FRAMES[0])
    path.write_text("a recording")
    with pytest.raises(OutputError, match=name):
        writer.close()
    assert [file.read_text() for file in tmp_path.iterdir()] == ["a recording"]
    assert is_signed(write(path, FRAMES[:1], overwrite=True))
