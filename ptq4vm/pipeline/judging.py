"""Scores of exported models on held-out clips, matted as `ptq4vm matte` does it."""

from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path

import cv2
import numpy as np
from torch import Tensor

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.data.evaluation import EvaluationChunks
from ptq4vm.data.masks import frames_for
from ptq4vm.data.sources import Progress
from ptq4vm.matting import MatteFunction, open_model
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.scoring import add_noise
from ptq4vm.reporting.tables import ratio
from ptq4vm.reporting.verdict import JudgedClip, write_verdict
from ptq4vm.types import MattingClip
from ptq4vm.video import Frame


def judge_models(
    files: Mapping[str, Path],
    float_file: Path,
    teacher: MattingModel,
    data: VideoMattingDataModule,
    progress: Progress | None = None,
) -> None:
    """Compare exported models with the exported float model, and write each verdict next to it.

    Args:
        files: exported models by name.
        float_file: exported float model.
        teacher: float model. One that needs a mask, or doesn't downsample its frames, gets the
            evaluation clips, which have masks and fit into memory.
        data: datamodule with the held-out clips.
        progress: called after each clip.
    """
    takes_any_clip = teacher.working_multiple is not None and teacher.mask is None
    chunks: EvaluationChunks = data.unscaled_clips() if takes_any_clip else data.evaluation_set
    clips = chunks.by_clip()
    judged: dict[str, list[JudgedClip]] = {name: [] for name in files}
    for done, indices in enumerate(clips, 1):
        parts = (chunks[index] for index in indices)
        for name, clip in _judge_clip(parts, files, float_file, teacher).items():
            judged[name].append(clip)
        if progress is not None:
            progress(done, len(clips), "scoring the exported models")
    for name, file in files.items():
        write_verdict(file.parent, judged[name])


def _judge_clip(
    parts: Iterable[MattingClip], files: Mapping[str, Path], float_file: Path, teacher: MattingModel
) -> dict[str, JudgedClip]:
    """Matte the chunks of one clip with all models."""

    @cache
    def opened(file: Path, size: tuple[int, int]) -> MatteFunction:
        return open_model(file).open(size, "auto", "alpha")

    reference = None
    noise = _Errors()
    models = {name: _Errors() for name in files}
    for part in parts:
        size = part.src.shape[-2], part.src.shape[-1]
        noisy_part = part._replace(src=add_noise(part.src[None], part.start)[0])
        frames = _to_bytes(frames_for(teacher, part))
        noisy_frames = _to_bytes(frames_for(teacher, noisy_part))
        for frame, noisy_frame in zip(frames, noisy_frames, strict=True):
            _, target, reference = opened(float_file, size)(frame, reference)
            noise.update(opened(float_file, size), noisy_frame, target)
            for name, errors in models.items():
                errors.update(opened(files[name], size), frame, target)
    return {
        name: JudgedClip(
            name=part.name,
            frames=errors.frames,
            size=size,
            difference=ratio(errors.difference, noise.difference),
            flicker=ratio(errors.flicker, noise.flicker),
        )
        for name, errors in models.items()
    }


class _Errors:
    """Sums of one model's MAD and dtSSD over the frames of a clip, in grey levels."""

    def __init__(self) -> None:
        self.frames = 0
        self.difference = self.flicker = 0.0
        self._state = None
        self._last_error: np.ndarray | None = None

    def update(self, matte: MatteFunction, frame: Frame, target: Frame) -> None:
        """Matte the next frame, and compare its alpha with the target."""
        _, alpha, self._state = matte(frame, self._state)
        error = alpha.astype(np.int16) - target
        self.frames += 1
        self.difference += cv2.norm(error, cv2.NORM_L1)
        if self._last_error is not None:
            self.flicker += cv2.norm(error - self._last_error, cv2.NORM_L2)
        self._last_error = error


def _to_bytes(src: Tensor) -> Frame:
    """Return frames, (T, C, H, W) in [0, 1], as (T, H, W, C) uint8."""
    return (src * 255).round().byte().permute(0, 2, 3, 1).contiguous().numpy()
