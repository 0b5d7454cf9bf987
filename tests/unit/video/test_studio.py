"""Tests of images as film studios store them, written by FFmpeg and OpenCV."""

import struct
from fractions import Fraction

import av
import cv2
import numpy as np
import pytest

from ptq4vm.errors import PTQ4VMError
from ptq4vm.video import open_frames
from ptq4vm.video.alpha import read_levels
from ptq4vm.video.images import read_image

LIGHT = [0, 0.18, 0.5, 1, 40, np.inf, np.nan, -1]
SRGB = [0, 118, 188, 255, 255, 255, 0, 0]
"""Levels of that light by IEC 61966-2-1."""


def write_frame(path, image, pix_fmt, **options):
    """Write an image by the codec that its suffix names."""
    context = av.CodecContext.create(path.suffix[1:], "w")
    context.height, context.width = image.shape[:2]
    context.pix_fmt = pix_fmt
    context.framerate, context.time_base = 25, Fraction(1, 25)
    context.options = options
    frame = av.VideoFrame.from_ndarray(image, format=pix_fmt)
    packets = [*context.encode(frame), *context.encode(None)]
    path.write_bytes(b"".join(map(bytes, packets)))
    return path


def bars(values, dtype=np.float32):
    """Return an image of odd size: a red ramp with constant green and without blue."""
    image = np.zeros((5, 3 * len(values), 3), dtype)
    image[..., 0] = np.repeat(values, 3)
    image[..., 1] = values[3]
    return image


@pytest.mark.parametrize("kind", ["half", "float", "tif"])
def test_linear_light_becomes_srgb(tmp_path, kind):
    image = bars(LIGHT)
    if kind == "tif":
        path = tmp_path / "a.tif"
        cv2.imwrite(str(path), image[..., ::-1])
    else:
        path = write_frame(tmp_path / "a.exr", image, "gbrpf32le", format=kind)
    levels = read_image(path)
    np.testing.assert_allclose(levels[2, 1::3, 0], SRGB, atol=1)
    assert (levels[..., 1] == 255).all()
    assert (levels[..., 2] == 0).all()


@pytest.mark.parametrize("suffix", [".exr", ".tif"])
def test_alpha_keeps_its_scale(tmp_path, suffix):
    alpha = np.tile(np.linspace(0, 1, 18, dtype=np.float32), (4, 1))
    path = tmp_path / f"a{suffix}"
    if suffix == ".tif":
        cv2.imwrite(str(path), alpha)
    else:
        write_frame(path, alpha, "grayf32le")
    np.testing.assert_array_equal(read_levels(path), np.rint(65535 * alpha))


DISPLAY, LIGHT_AS_SRGB = [0, 64, 128, 255], [0, 137, 188, 255]


@pytest.mark.parametrize(("transfer", "creator", "codes", "expected"), [
    (4, b"", [0, 0.25, 0.5, 1], DISPLAY),
    (2, b"", [0, 0.25, 0.5, 1], LIGHT_AS_SRGB),
    (2, b"Lavc62.28.103", [0, 0.25, 0.5, 1], LIGHT_AS_SRGB),
    # These write 2 into every file.
    (2, b"Lavc62.11.100", [0, 0.25, 0.5, 1], DISPLAY),
    (2, b"Lavc59.37.100", [0, 0.25, 0.5, 1], DISPLAY),
    (2, b"GraphicsMagick 1.3.40 2023-01-14", [0, 0.25, 0.5, 1], DISPLAY),
    # Density of a negative: black, 18 % grey and white (Kodak, Cineon).
    (1, b"", [95 / 1023, 470 / 1023, 685 / 1023, 1], [0, 118, 255, 255]),
])  # fmt: skip
def test_a_dpx_is_read_as_its_header_says(tmp_path, transfer, creator, codes, expected):
    image = np.rint(65535 * bars(codes)).astype(np.uint16)
    path = write_frame(tmp_path / "a.dpx", image, "rgb48le")
    data = bytearray(path.read_bytes())
    data[160:260] = creator.ljust(100, b"\0")
    data[801] = transfer
    path.write_bytes(data)
    np.testing.assert_allclose(read_image(path)[2, 1::3, 0], expected, atol=1)


def move_windows(path, data_window, display_window):
    """Change the windows in the header of an EXR of one line a block, and the lines' numbers."""
    content = bytearray(path.read_bytes())
    for name, window in (("dataWindow", data_window), ("displayWindow", display_window)):
        start = content.index(f"{name}\0box2i\0".encode()) + len(name) + 11
        struct.pack_into("<4i", content, start, *window)
    height = data_window[3] - data_window[1] + 1
    table = content.index(b"lavc\0") + 5  # after the last entry of the header
    for number, start in enumerate(struct.unpack_from(f"<{height}Q", content, table)):
        struct.pack_into("<i", content, start, data_window[1] + number)
    path.write_bytes(content)


@pytest.mark.parametrize(
    "display", [(3, 2, 10, 7), (4, 3, 9, 6), (0, 0, 10, 7), (1, 1, 12, 9), (5, 0, 6, 9)]
)
def test_an_exr_is_cropped_to_its_display_window(tmp_path, display):
    rows, columns = np.mgrid[1:7, 1:9] / 10
    image = np.dstack([rows, columns, columns]).astype(np.float32)
    path = write_frame(tmp_path / "a.exr", image, "gbrpf32le", compression="none")
    shown = read_image(path)
    move_windows(path, (3, 2, 10, 7), display)
    canvas = np.zeros((20, 20, 3), np.uint8)
    canvas[2:8, 3:11] = shown
    left, top, right, bottom = display
    expected = canvas[top : bottom + 1, left : right + 1]
    np.testing.assert_array_equal(read_image(path), expected)


def test_an_empty_tiff_is_named(tmp_path):
    path = tmp_path / "a.tif"
    path.touch()
    with pytest.raises(PTQ4VMError, match=r"a\.tif, got 0 bytes"):
        read_image(path)


def test_frames_of_a_studio_are_a_clip(tmp_path):
    for number in (1001, 1002):
        write_frame(tmp_path / f"shot.{number}.exr", bars(LIGHT), "gbrpf32le")
    reader = open_frames(tmp_path)
    assert (reader.names, len(list(reader))) == (("shot.1001", "shot.1002"), 2)
    path = tmp_path / "shot.1002.exr"
    path.write_bytes(path.read_bytes()[:200])
    with pytest.raises(PTQ4VMError, match=r"channels R, G and B at .*1002\.exr"):
        list(reader)
