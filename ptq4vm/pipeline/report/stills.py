"""Single frames of a report, with their mattes and heat maps, as data URIs."""

import base64
import math
from collections.abc import Mapping
from typing import TypedDict

import cv2
import numpy as np
from matplotlib import colormaps

from ptq4vm.video import Frame

ERROR_MAX = 0.25
"""Error at the upper end of the heat maps' color scale."""
_LONGEST_SIDE = 1920
_DETAIL = (400, 560)
"""Height and width of a composite's detail. Two fit side by side, pixel for pixel."""
_GREEN = np.array([0, 177, 64], np.float32)


class Still(TypedDict):
    """The pictures of one frame. Those of quantized models are by their names."""

    frame: int
    size: tuple[int, int]
    """Height and width at which the frame was matted."""
    source: str
    truth: str
    """Empty if the frame has no true alpha."""
    float: str
    quantized: dict[str, str]
    error: dict[str, str]
    color_error: dict[str, str]
    composites: dict[str, tuple[str, str]]
    """The same detail of the float model's composite and of the file's."""


def encode_still(
    number: int,
    src: Frame,
    true_alpha: Frame | None,
    float_alpha: Frame,
    alphas: Mapping[str, Frame],
    color_errors: Mapping[str, np.ndarray],
    composites: Mapping[str, tuple[Frame, Frame]],
) -> Still:
    """Encode a frame, (H, W, 3) uint8 RGB, with its alphas, (H, W) uint8.

    ``color_errors`` are errors of the foreground, (H, W) in [0, 1]. ``composites`` are from
    :func:`largest_difference`.
    """
    errors = {name: cv2.absdiff(alpha, float_alpha) / 255 for name, alpha in alphas.items()}
    return Still(
        frame=number,
        size=(src.shape[0], src.shape[1]),
        source=_encode(src[..., ::-1]),
        truth="" if true_alpha is None else _encode(true_alpha),
        float=_encode(float_alpha),
        quantized={name: _encode(alpha) for name, alpha in alphas.items()},
        error={name: _encode(_heat(error)) for name, error in errors.items()},
        color_error={name: _encode(_heat(error)) for name, error in color_errors.items()},
        composites={
            name: (_encode(of_float[..., ::-1], 95), _encode(of_file[..., ::-1], 95))
            for name, (of_float, of_file) in composites.items()
        },
    )


def composite(foreground: Frame, alpha: Frame) -> Frame:
    """Return a foreground, (H, W, 3) uint8 RGB, over green."""
    share = alpha[..., None] / np.float32(255)
    return np.rint(_GREEN + share * (foreground - _GREEN)).astype(np.uint8)


def largest_difference(first: Frame, second: Frame) -> tuple[Frame, Frame]:
    """Return the detail of two pictures, (H, W, 3), around the spot where they differ most."""
    difference = cv2.absdiff(first, second).sum(2, dtype=np.float32)
    spots = cv2.blur(difference, (31, 31))  # a single pixel isn't what a viewer sees
    row, column = np.unravel_index(spots.argmax(), spots.shape)
    height, width = np.minimum(_DETAIL, spots.shape)
    top = np.clip(row - height // 2, 0, spots.shape[0] - height)
    left = np.clip(column - width // 2, 0, spots.shape[1] - width)
    detail = slice(top, top + height), slice(left, left + width)
    return first[detail], second[detail]


def _heat(error: np.ndarray) -> np.ndarray:
    """Color an error, (H, W), as uint8 (H, W, 3) in BGR."""
    # A picture that gets scaled down keeps its largest errors, such as those of a thin line.
    side = math.ceil(max(error.shape) / _LONGEST_SIDE)
    error = cv2.dilate(error, np.ones((side, side), np.uint8))
    rgba = colormaps["inferno"]((error / ERROR_MAX).clip(0, 1), bytes=True)
    return np.asarray(rgba[..., 2::-1])


def _encode(pixels: np.ndarray, quality: int = 85) -> str:
    pixels = np.ascontiguousarray(pixels)
    scale = _LONGEST_SIDE / max(pixels.shape[:2])
    if scale < 1:
        pixels = cv2.resize(pixels, None, fx=scale, fy=scale, interpolation=cv2.INTER_AREA)
    webp = cv2.imencode(".webp", pixels, [cv2.IMWRITE_WEBP_QUALITY, quality])[1]
    return "data:image/webp;base64," + base64.b64encode(webp.tobytes()).decode()
