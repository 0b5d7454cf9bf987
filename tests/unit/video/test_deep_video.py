"""Tests of video with 10 and 12 bits, against the formulas of BT.709 and BT.2100."""

import av
import numpy as np
import pytest

from ptq4vm.video.pictures import PQ, to_rgb, tone_map


def flat_frame(layout, bits, color):
    """Return a frame of one RGB color in [0, 1], in BT.709 and limited range."""
    red, _, blue = color
    luma = np.dot(color, (0.2126, 0.7152, 0.0722))
    chroma = (blue - luma) / 1.8556, (red - luma) / 1.5748
    codes = (16 + 219 * luma, *(128 + 224 * part for part in chroma))
    frame = av.VideoFrame(32, 16, f"yuv{layout}p{bits}le")
    for plane, code in zip(frame.planes, codes, strict=True):
        plane.update(np.full(plane.buffer_size // 2, round(code * 2 ** (bits - 8)), "<u2"))
    frame.colorspace = frame.color_range = 1
    return frame


@pytest.mark.parametrize("layout", ["420", "422", "444"])
@pytest.mark.parametrize("bits", [10, 12])
def test_levels_are_true(layout, bits):
    for color in ((255, 255, 255), (128, 128, 128), (0, 0, 0), (200, 120, 40)):
        image = to_rgb(flat_frame(layout, bits, np.divide(color, 255)))
        np.testing.assert_array_equal(image, np.broadcast_to(color, (16, 32, 3)))


@pytest.mark.parametrize("code", [400, 450, 500])
def test_hdr_is_mapped_from_its_true_levels(code):
    signal = (code - 64) / 876
    expected = tone_map(np.full((16, 32, 3), round(65535 * signal), np.uint16), PQ)
    np.testing.assert_array_equal(to_rgb(flat_frame("420", 10, [signal] * 3), PQ), expected)
