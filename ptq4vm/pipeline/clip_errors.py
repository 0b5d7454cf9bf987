"""Errors of 8-bit mattes against the float model's, frame by frame."""

from collections import defaultdict

import cv2
import numpy as np

from ptq4vm.fitting.light import noise_levels
from ptq4vm.matting import MatteFunction
from ptq4vm.pipeline.clip_player import Mattes
from ptq4vm.settings.scoring import FLOAT_ALPHA
from ptq4vm.video import Frame

MAD, DTSSD, COLOR = "mad_to_float", "dtssd_to_float", "foreground_to_float"


class ClipErrors:
    """Per-frame MAD and dtSSD between one model and the float model, for one clip.

    :mod:`ptq4vm.metrics` gives the same values, but takes 16 times as long for a frame.
    """

    def __init__(self) -> None:
        self.curves: dict[str, list[float]] = defaultdict(list)
        self._state = None
        self._last_error: np.ndarray | None = None

    def update(self, matte: MatteFunction, frame: Frame, target: Frame) -> Frame:
        """Matte the next frame, compare its alpha with the target, and return that alpha."""
        _, alpha, self._state = matte(frame, self._state)
        self.compare(alpha, target)
        return alpha

    def compare(self, alpha: Frame, target: Frame) -> None:
        """Compare the next alpha, (H, W) uint8, with the float model's alpha."""
        error = alpha.astype(np.int16) - target
        self.curves[FLOAT_ALPHA].append(cv2.norm(target, cv2.NORM_L1) / 255 / error.size)
        self.curves[MAD].append(1e3 * cv2.norm(error, cv2.NORM_L1) / 255 / error.size)
        if self._last_error is not None:
            change = cv2.norm(error - self._last_error, cv2.NORM_L2)
            self.curves[DTSSD].append(1e2 * change / 255 / error.size**0.5)
        self._last_error = error

    def compare_mattes(self, mattes: Mattes, target: Mattes) -> None:
        """Compare the next alpha and foreground with those of the float model."""
        self.compare(mattes.alpha, target.alpha)
        self.curves[COLOR].append(1e3 * cv2.mean(mattes.color_error(target))[0])


def with_noise(frame: Frame, number: int) -> Frame:
    """Return a clip's frame, (H, W, C) uint8, with camera noise. A mask stays as it is."""
    planes = list(cv2.split(frame))
    for color, levels in enumerate(noise_levels((3, *frame.shape[:2]), number).numpy()):
        planes[color] = cv2.add(planes[color], levels, dtype=cv2.CV_8U)  # which saturates
    return np.asarray(cv2.merge(planes), np.uint8)
