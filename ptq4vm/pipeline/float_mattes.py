"""The float model's mattes of a held-out clip, kept in the cache for the next file to judge.

A clip is one ZIP archive. Each frame is a PNG of alpha and of the visible foreground's difference
to the frame, which is mostly 0. ``noise.json`` has the effect of camera noise on each frame.
"""

import json
from collections.abc import Iterator
from pathlib import Path
from zipfile import BadZipFile, ZipFile

import cv2
import numpy as np

from ptq4vm.data.evaluation.chunks import Chunk
from ptq4vm.data.storage import make_folder
from ptq4vm.pipeline.clip_errors import ClipErrors, with_noise
from ptq4vm.pipeline.clip_player import ClipPlayer, Mattes, View
from ptq4vm.utils.files import atomic_write
from ptq4vm.video import Frame

_NOISE = "noise.json"


class ReferenceMattes:
    """The mattes of a clip in one view. They are computed if the cache lacks them."""

    def __init__(self, player: ClipPlayer, clip: Chunk, view: View) -> None:
        self._path = player.cache_path(clip, view)
        if not _is_whole(self._path):
            _write(self._path, player, clip, view)
        with ZipFile(self._path) as archive:
            self.noise: dict[str, list[float]] = json.loads(archive.read(_NOISE))
            """The curves of :class:`ClipErrors` for the float model on frames with camera noise."""

    def read(self, number: int, frame: Frame) -> Mattes:
        """Return the mattes of a frame. Where alpha is 0, the foreground is the frame."""
        with ZipFile(self._path) as archive:
            png = np.frombuffer(archive.read(f"{number}.png"), np.uint8)
        *residual, alpha = cv2.split(np.asarray(cv2.imdecode(png, cv2.IMREAD_UNCHANGED)))
        foreground = np.asarray(cv2.merge(residual), np.uint8) + frame[..., :3]  # modulo 256
        return Mattes(foreground, np.asarray(alpha, np.uint8))


def _is_whole(path: Path) -> bool:
    try:
        with ZipFile(path) as archive:
            return archive.testzip() is None and _NOISE in archive.namelist()
    except OSError, BadZipFile:
        return False


def _write(path: Path, player: ClipPlayer, clip: Chunk, view: View) -> None:
    make_folder(path.parent)
    noise = ClipErrors()
    with atomic_write(path) as part, ZipFile(part, "w") as archive:
        for number, (frame, mattes, noisy) in enumerate(_matte_twice(player, clip, view)):
            noise.compare_mattes(noisy, mattes)
            residual = mattes.foreground - frame[..., :3]  # modulo 256
            visible = cv2.copyTo(residual, mattes.alpha)
            _, png = cv2.imencode(".png", cv2.merge([visible, mattes.alpha]))
            archive.writestr(f"{number}.png", png.tobytes())
        archive.writestr(_NOISE, json.dumps(noise.curves))


def _matte_twice(
    player: ClipPlayer, clip: Chunk, view: View
) -> Iterator[tuple[Frame, Mattes, Mattes]]:
    """Yield each frame, its mattes, and its mattes after camera noise."""
    clean_stream, noisy_stream = player.start(None, view), player.start(None, view)
    for number, (frame, _) in enumerate(player.frames(clip, view)):
        yield frame, clean_stream(frame), noisy_stream(with_noise(frame, number))
