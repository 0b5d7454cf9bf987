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


def encode_still(
    number: int,
    src: Frame,
    true_alpha: Frame | None,
    float_alpha: Frame,
    alphas: Mapping[str, Frame],
    color_errors: Mapping[str, np.ndarray],
) -> Still:
    """Encode a frame, (H, W, 3) uint8 RGB, with its alphas, (H, W) uint8.

    ``color_errors`` are errors of the foreground, (H, W) in [0, 1].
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
    )


def _heat(error: np.ndarray) -> np.ndarray:
    """Color an error, (H, W), as uint8 (H, W, 3) in BGR."""
    # A picture that gets scaled down keeps its largest errors, such as those of a thin line.
    side = math.ceil(max(error.shape) / _LONGEST_SIDE)
    error = cv2.dilate(error, np.ones((side, side), np.uint8))
    rgba = colormaps["inferno"]((error / ERROR_MAX).clip(0, 1), bytes=True)
    return np.asarray(rgba[..., 2::-1])


def _encode(pixels: np.ndarray) -> str:
    pixels = np.ascontiguousarray(pixels)
    scale = _LONGEST_SIDE / max(pixels.shape[:2])
    if scale < 1:
        pixels = cv2.resize(pixels, None, fx=scale, fy=scale, interpolation=cv2.INTER_AREA)
    webp = cv2.imencode(".webp", pixels, [cv2.IMWRITE_WEBP_QUALITY, 85])[1]
    return "data:image/webp;base64," + base64.b64encode(webp.tobytes()).decode()
