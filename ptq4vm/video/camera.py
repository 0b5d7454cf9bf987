"""Frames of a camera."""

import sys
import time
from collections.abc import Iterator
from pathlib import Path

import cv2
import numpy as np

from ptq4vm.errors import SourceError
from ptq4vm.video.frames import Frame

SIZES = ((720, 1280), (540, 960), (480, 640))
"""Sizes to ask for, height and width. A camera answers with the nearest that it has."""
_DIGITS = 4
"""Maximum digits of a camera's number. OpenCV fails at numbers beyond 32 bits."""


class Camera:
    """Camera of this machine, through OpenCV: V4L2, AVFoundation or Windows' own interface.

    Args:
        device: number of the camera, from 0, or its path, such as ``/dev/video0``. A video file
            takes the place of a camera: it is played in a loop, at its own speed.
        size: (height, width) to ask for; by default the camera's best up to 720x1280.

    Raises:
        PTQ4VMError: it can't be opened, or it gives no frame.
    """

    def __init__(self, device: str, size: tuple[int, int] | None = None) -> None:
        self.device = device
        if device.isdecimal() and len(device) > _DIGITS:
            raise SourceError(f"There is no camera {device[:20]}. Give its number, such as 0.")
        self._capture = cv2.VideoCapture(int(device) if device.isdecimal() else device)
        if self._capture.isOpened() and not Path(device).is_file():
            self._ask(SIZES if size is None else (size,))
        first = self._read()
        if first is None:
            advice = "Close other programs that use it"
            if sys.platform == "darwin":  # OpenCV asks for permission, but doesn't wait for it
                advice = "Allow the terminal to use it, and rerun the command. Or " + advice.lower()
            raise SourceError(
                f"The camera {device} gives no frames. {advice}, or name another camera, such as 0 "
                "or /dev/video0."
            )
        self.height, self.width = first.shape[:2]
        rate = self._capture.get(cv2.CAP_PROP_FPS)
        self.rate = rate if rate > 0 else 30.0
        """Frames per second; 30 for a camera that doesn't tell."""

    def __iter__(self) -> Iterator[Frame]:
        """Yield (H, W, 3) uint8 RGB.

        Raises:
            PTQ4VMError: the camera stopped.
        """
        is_video = Path(self.device).is_file()
        next_time = time.monotonic()
        while True:
            frame = self._read()
            if frame is None and is_video:
                self._capture.set(cv2.CAP_PROP_POS_FRAMES, 0)
                frame = self._read()
            if frame is None:
                raise SourceError(f"The camera {self.device} stopped. Check its connection.")
            if is_video:
                now = time.monotonic()
                time.sleep(max(next_time - now, 0))
                next_time = max(next_time, now) + 1 / self.rate
            yield frame

    def close(self) -> None:
        """Give the camera back."""
        self._capture.release()

    def _ask(self, sizes: tuple[tuple[int, int], ...]) -> None:
        """Ask for a size, and for MJPG: uncompressed, USB 2 carries some 10 frames a second."""
        driver = self._capture.getBackendName()
        mjpg = cv2.VideoWriter.fourcc(*"MJPG")
        if driver == "V4L2":  # whose sizes depend on the format
            self._capture.set(cv2.CAP_PROP_FOURCC, mjpg)
        self._ask_size(sizes)
        if driver == "DSHOW":  # which forgets the format when the size is set
            self._capture.set(cv2.CAP_PROP_FOURCC, mjpg)

    def _ask_size(self, sizes: tuple[tuple[int, int], ...]) -> None:
        """Choose the first size to which the camera answers with one that isn't larger."""
        most_rows, most_columns = sizes[0]
        for rows, columns in sizes:
            self._capture.set(cv2.CAP_PROP_FRAME_HEIGHT, rows)
            self._capture.set(cv2.CAP_PROP_FRAME_WIDTH, columns)
            if (
                self._capture.get(cv2.CAP_PROP_FRAME_HEIGHT) <= most_rows
                and self._capture.get(cv2.CAP_PROP_FRAME_WIDTH) <= most_columns
            ):
                return

    def _read(self) -> Frame | None:
        has_frame, frame = self._capture.read()
        return np.asarray(cv2.cvtColor(frame, cv2.COLOR_BGR2RGB), np.uint8) if has_frame else None
