"""Conversion of decoded video frames to upright 8-bit RGB."""

from functools import lru_cache
from typing import Any

import cv2
import numpy as np
from numpy.typing import NDArray

from ptq4vm.video.cropping import Cropping
from ptq4vm.video.frames import Frame

BT709, UNSPECIFIED, BT601 = 1, 2, 5
"""Matrix coefficients of ISO/IEC 23091-2, numbered as in FFmpeg."""
_MATRICES = (1, 4, 5, 6, 7, 9)
"""Matrix coefficients that FFmpeg converts."""
PQ, HLG = 16, 18
"""Transfer characteristics of ISO/IEC 23091-2: SMPTE ST 2084 and ARIB STD-B67."""
_FULL_RANGE = 2  # FFmpeg's AVCOL_RANGE_JPEG
_DEEP_WHITE = 255 * 256
"""The 16-bit level to which FFmpeg converts the white of limited range."""
_OPAQUE = 250
"""Alpha from which a pixel of a video is opaque: codecs round 255 down."""
_HD_WIDTH, _SD_HEIGHT = 1280, 576
_WHITE_NITS, _HLG_PEAK_NITS, _HLG_GAMMA = 203.0, 1000.0, 1.2
_KNEE = 0.7
_DISPLAY_GAMMA = 2.4
_BT2020_LUMA = np.array([0.2627, 0.6780, 0.0593], np.float32)
_BT2020_TO_BT709 = np.array(
    [[1.6605, -0.5876, -0.0728], [-0.1246, 1.1329, -0.0083], [-0.0182, -0.1006, 1.1187]], np.float32
)
_P3_TO_BT709 = np.array(
    [[1.2249, -0.2249, 0], [-0.0420, 1.0420, 0], [-0.0196, -0.0786, 1.0983]], np.float32
)
_WIDE = {9: _BT2020_TO_BT709, 11: _P3_TO_BT709, 12: _P3_TO_BT709}
"""Color primaries of ISO/IEC 23091-2 with more colors than BT.709, and their conversion."""

_LIGHT = (np.arange(256) / 255) ** np.float32(_DISPLAY_GAMMA)
"""Light of the levels 0 to 255."""
_LUMA = np.rint(16 + np.arange(256) * 219 / 255).astype(np.uint8)
"""Luma codes of grey 0 to 255 in limited range."""
_RGB_TO_YUV = np.array(
    [
        [0.1826, 0.6142, 0.0620, 16],
        [-0.1006, -0.3386, 0.4392, 128],
        [0.4392, -0.3989, -0.0403, 128],
    ],
    np.float32,
)
"""BT.709 in limited range: weights of red, green and blue, and offset, for Y, Cb and Cr."""


def to_rgb(
    frame: Any,
    transfer: int = UNSPECIFIED,
    cropping: Cropping = Cropping(),  # noqa: B008
) -> Frame:
    """Convert an ``av.VideoFrame`` to (H, W, 3) uint8 RGB, upright.

    Frames without a known matrix are BT.709 from 1280 columns or above 576 lines, else BT.601, the
    rule of mpv; FFmpeg assumes BT.601 throughout. HDR is tone-mapped, see :func:`tone_map`. Colors
    of SDR in BT.2020 or P3, as computers record their screens, become those of BT.709.

    Args:
        frame: Decoded frame.
        transfer: Transfer characteristics of the stream; :data:`PQ` and :data:`HLG` are HDR.
        cropping: Sides of the frame that aren't shown.
    """
    matrix = None  # the frame's own
    if frame.colorspace not in _MATRICES and not frame.format.is_rgb:
        is_hd = frame.width >= _HD_WIDTH or frame.height > _SD_HEIGHT
        matrix = BT709 if is_hd else BT601
    # One thread: PyAV keeps the converter and its threads, which a forked loader process lacks.
    options: dict[str, Any] = {"src_colorspace": matrix, "threads": 1}
    if transfer in (PQ, HLG):
        deep = frame.to_ndarray(format="rgb48le", **options)
        if is_deep(frame) and frame.color_range != _FULL_RANGE:
            deep = cv2.addWeighted(deep, 65535 / _DEEP_WHITE, deep, 0, 0)
        image = tone_map(cropping.cut(deep), transfer)
    else:
        # FFmpeg's conversion of deep, subsampled video to rgb24 is two levels too dark.
        layout = "gbrp" if is_deep(frame) else "rgb24"  # both give (H, W, 3) RGB
        image = cropping.cut(frame.to_ndarray(format=layout, **options))
        if frame.color_primaries in _WIDE:
            image = _narrow_colors(image, _WIDE[frame.color_primaries])
    return turn_upright(image, display_matrix(frame))


def to_opacity(frame: Any, cropping: Cropping) -> Frame | None:
    """Return the alpha of an ``av.VideoFrame``, (H, W) uint8, upright; None if it is opaque."""
    if not (frame.format.has_palette or any(part.is_alpha for part in frame.format.components)):
        return None
    alpha = cropping.cut(frame.to_ndarray(format="rgba", threads=1))[..., 3]
    if alpha.min() >= _OPAQUE:
        return None
    return turn_upright(np.where(alpha >= _OPAQUE, np.uint8(255), alpha), display_matrix(frame))


def is_deep(frame: Any) -> bool:
    """Return whether an ``av.VideoFrame`` is YUV with more than 8 bits."""
    return not frame.format.is_rgb and frame.format.components[0].bits > 8


def _narrow_colors(image: Frame, matrix: NDArray[np.float32]) -> Frame:
    """Convert the colors of (H, W, 3) by a matrix for light."""
    light = cv2.LUT(np.ascontiguousarray(image), _LIGHT)
    shown = cv2.pow(np.clip(cv2.transform(light, matrix), 0, 1), 1 / _DISPLAY_GAMMA)
    return np.rint(255 * shown).astype(np.uint8)


def to_yuv420(frame: Frame) -> Frame:
    """Convert grey (H, W) or RGB (H, W, 3) to BT.709 in limited range with 4:2:0 chroma.

    Takes less than half the time of FFmpeg's conversion.

    Args:
        frame: uint8 of even height and width.

    Returns:
        (3/2 H, W), the planes as ``av.VideoFrame.from_ndarray`` reads them: luma above chroma.
    """
    height, width = frame.shape[:2]
    planes = np.empty((height * 3 // 2, width), np.uint8)
    luma = planes[:height]
    blue, red = planes[height:].reshape(2, height // 2, width // 2)
    if frame.ndim == 2:
        cv2.LUT(frame, _LUMA, luma)
        blue[:] = red[:] = 128
        return planes
    # OpenCV is fastest with three channels in and out, even if some aren't used.
    cv2.extractChannel(cv2.transform(frame, _RGB_TO_YUV), 0, luma)
    half = cv2.resize(frame, (width // 2, height // 2), interpolation=cv2.INTER_AREA)
    chroma = cv2.transform(half, _RGB_TO_YUV)
    cv2.extractChannel(chroma, 1, blue)
    cv2.extractChannel(chroma, 2, red)
    return planes


def display_matrix(frame: Any) -> tuple[int, int, int, int] | None:
    """Read the linear part (a, b, c, d) of a frame's display matrix; None if it has none.

    A pixel at (x, y) is shown at (a x + c y, b x + d y), up to a shift (ISO/IEC 14496-12).
    """
    data = frame.side_data.get("DISPLAYMATRIX")
    if data is None:
        return None
    values = np.frombuffer(bytes(data), np.int32)
    a, b, c, d = (int(values[i]) for i in (0, 1, 3, 4))
    return a, b, c, d


def turn_upright(image: Frame, matrix: tuple[int, int, int, int] | None) -> Frame:
    """Apply the quarter turns and reflections of a display matrix to (H, W, C).

    Other angles are rounded to the nearest quarter turn.
    """
    if matrix is None:
        return np.ascontiguousarray(image)
    a, b, c, d = matrix
    if abs(b) > abs(a):
        image = image.swapaxes(0, 1)
        across, down = c, b
    else:
        across, down = a, d
    if down < 0:
        image = image[::-1]
    if across < 0:
        image = image[:, ::-1]
    return np.ascontiguousarray(image)


def swaps_sides(matrix: tuple[int, int, int, int] | None) -> bool:
    """Return whether a display matrix exchanges rows and columns."""
    return matrix is not None and abs(matrix[1]) > abs(matrix[0])


def fit_within(image: Frame, size: tuple[int, int]) -> Frame:
    """Scale a picture to ``size`` (H, W) as players do: undistorted, between black bars."""
    height, width = size
    image_height, image_width = image.shape[:2]
    scale = min(height / image_height, width / image_width)
    scaled_height = max(round(image_height * scale), 1)
    scaled_width = max(round(image_width * scale), 1)
    method = cv2.INTER_AREA if scale < 1 else cv2.INTER_LINEAR
    scaled = cv2.resize(image, (scaled_width, scaled_height), interpolation=method)
    top = (height - scaled_height) // 2
    left = (width - scaled_width) // 2
    fitted = np.zeros((height, width, *image.shape[2:]), np.uint8)
    fitted[top : top + scaled_height, left : left + scaled_width] = scaled
    return fitted


def tone_map(image: NDArray[np.uint16], transfer: int) -> Frame:
    """Map BT.2020 HDR, (H, W, 3) uint16, to BT.709 SDR, uint8.

    Light is in units of HDR reference white, 203 cd/m² (ITU-R BT.2408); HLG is shown at 1000 cd/m²
    with system gamma 1.2 (ITU-R BT.2100). Light up to 0.7 of reference white is unchanged, so that
    the SDR range looks as in SDR; above, it approaches 1 exponentially. The result has the gamma of
    BT.1886.

    Args:
        image: RGB codes over the full 16-bit range.
        transfer: :data:`PQ` or :data:`HLG`.
    """
    light = _linear(transfer)[image]
    if transfer == HLG:
        luma = np.maximum(light @ _BT2020_LUMA, 1e-6)[..., None]
        gain = luma ** np.float32(_HLG_GAMMA - 1) * np.float32(_HLG_PEAK_NITS / _WHITE_NITS)
        light = light * gain
    light = np.clip(light @ _BT2020_TO_BT709.T, 0, None)
    rolled = 1 - (1 - _KNEE) * np.exp((_KNEE - light) / (1 - _KNEE))
    shown = np.where(light > _KNEE, rolled, light)
    return np.rint(255 * shown ** np.float32(1 / _DISPLAY_GAMMA)).astype(np.uint8)


@lru_cache(maxsize=2)
def _linear(transfer: int) -> NDArray[np.float32]:
    """Tabulate 16-bit codes to light: PQ in units of reference white, HLG scene light in [0, 1]."""
    code = np.arange(65536) / 65535
    if transfer == PQ:  # SMPTE ST 2084
        m1, m2, c1, c2, c3 = 2610 / 16384, 2523 / 32, 3424 / 4096, 2413 / 128, 2392 / 128
        root = code ** (1 / m2)
        light = 10000 / _WHITE_NITS * (np.maximum(root - c1, 0) / (c2 - c3 * root)) ** (1 / m1)
    else:  # ARIB STD-B67
        a, b, c = 0.17883277, 0.28466892, 0.55991073
        light = np.where(code <= 0.5, code**2 / 3, (np.exp((code - c) / a) + b) / 12)
    return light.astype(np.float32)
