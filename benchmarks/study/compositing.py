"""Chroma keys, motion and compositing for the clips of true_alpha.py.

A cutout is a float32 image (H, W, 4) in [0, 1]: RGB multiplied by alpha, then alpha. In this form,
resampling doesn't mix the colors of the original background into the person.
"""

from collections.abc import Iterator
from random import Random

import cv2
import numpy as np
from numpy.typing import NDArray

from ptq4vm.video import Frame

Cutout = NDArray[np.float32]
Size = tuple[int, int]
"""Height and width."""

KEY_BLUR = 0.8
"""Sigma in pixels. It smooths the blocks of the videos' compressed colors."""
KEY_MARGIN = 6
"""Pixels around the person in which a key may be above 0."""
MAX_DEGREES, MAX_SHIFT, MIN_ZOOM = 3.0, 0.08, 0.9
"""Limits of a photograph's motion. The shift is a share of the frame width."""
OVERSAMPLING = 2
"""Photographs move at this multiple of the frame size, so that their sharpness doesn't flicker."""


def chroma_key(frame: Frame, screen: str, opaque: float, transparent: float) -> Cutout:
    """Cut a person out of a green or blue screen, and remove the screen's color from the person.

    Args:
        frame: RGB, (H, W, 3).
        screen: ``green`` or ``blue``.
        opaque: Excess of the screen's color, in grey levels, up to which alpha is 1.
        transparent: Excess from which alpha is 0.
    """
    red, green, blue = cv2.split(frame.astype(np.float32))
    if screen == "green":
        excess = green - np.maximum(red, blue)
        green = np.minimum(green, np.maximum(red, blue))
    else:  # GRID's screen is nearly cyan, so it spills into green too
        excess = blue - red
        green = np.minimum(green, red + 10)
        blue = np.minimum(blue, np.maximum(red, green))
    excess = cv2.GaussianBlur(excess, (0, 0), KEY_BLUR)
    pha = np.clip((transparent - excess) / (transparent - opaque), 0, 1)

    # Dark corners of the screen also pass the key.
    _, labels, stats, _ = cv2.connectedComponentsWithStats((pha > 0.5).astype(np.uint8))
    person = 1 + np.argmax(stats[1:, cv2.CC_STAT_AREA])
    distance = cv2.distanceTransform((labels != person).astype(np.uint8), cv2.DIST_L2, 5)
    pha[distance > KEY_MARGIN] = 0
    return cut_out(np.dstack([red, green, blue]) / 255, pha)


def cut_out(fgr: NDArray[np.floating], pha: NDArray[np.floating]) -> Cutout:
    """Return the cutout of colors (H, W, 3) and alpha (H, W), both in [0, 1]."""
    return np.dstack([fgr * pha[..., None], pha]).astype(np.float32)


def center(cutout: Cutout, size: Size) -> Cutout:
    """Scale a cutout to the height of the frame, and put it in the middle."""
    height, width = size
    scaled_width = round(cutout.shape[1] * height / cutout.shape[0])
    scaled = cv2.resize(cutout, (scaled_width, height), interpolation=cv2.INTER_AREA)
    left = (width - scaled_width) // 2
    frame = np.zeros((height, width, 4), np.float32)
    frame[:, left : left + scaled_width] = scaled
    return frame


def move(cutout: Cutout, size: Size, frames: int, seed: str) -> Iterator[Cutout]:
    """Yield a cutout as it turns, zooms and shifts from one random pose to another."""
    height, width = OVERSAMPLING * size[0], OVERSAMPLING * size[1]
    large = center(cutout, (height, width))
    random = Random(seed)
    limits = [(-MAX_DEGREES, MAX_DEGREES), (MIN_ZOOM, 1.0), (-MAX_SHIFT, MAX_SHIFT)]
    first = [random.uniform(low, high) for low, high in limits]
    last = [random.uniform(low, high) for low, high in limits]
    # Most people end at the lower edge of their photograph. No turn may lift it into the frame.
    drop = width / 2 * np.sin(np.radians(MAX_DEGREES))
    for degrees, zoom, shift in np.linspace(first, last, frames):
        matrix = cv2.getRotationMatrix2D((width / 2, height), degrees, zoom)
        matrix[:, 2] += (shift * width, drop)
        moved = cv2.warpAffine(large, matrix, (width, height))
        yield cv2.resize(moved, size[::-1], interpolation=cv2.INTER_AREA).astype(np.float32)


def composite(cutout: Cutout, bgr: Frame) -> dict[str, Frame]:
    """Return the 8-bit layers ``com``, ``pha`` and ``fgr`` of a cutout over a background."""
    colors, pha = cutout[..., :3], cutout[..., 3:]
    layers: dict[str, NDArray[np.floating]] = {
        "com": colors + (1 - pha) * bgr / 255,
        "pha": pha[..., 0],
        "fgr": colors / np.maximum(pha, 1e-6),
    }
    return {
        name: np.rint(255 * image.clip(0, 1)).astype(np.uint8) for name, image in layers.items()
    }
