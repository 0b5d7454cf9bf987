"""Scores of exported models on held-out clips, matted as `ptq4vm matte` does it."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from pathlib import Path

import cv2
import numpy as np
from torch import Tensor

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.data.evaluation import EvaluationChunks
from ptq4vm.data.masks import frames_for
from ptq4vm.data.sources import Progress
from ptq4vm.graph.teacher import make_teacher
from ptq4vm.matting import MatteFunction, open_model
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.scoring import add_noise
from ptq4vm.reporting.camera_noise import fog_without_people, noise_ratio
from ptq4vm.reporting.verdict import JudgedClip, write_verdict
from ptq4vm.settings.scoring import FLOAT_ALPHA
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
    if takes_any_clip:
        chunks.find_people(make_teacher(teacher))
    clips = chunks.clips()

    @lru_cache(len(files) + 1)  # neighbouring clips often have one size
    def opened(file: Path, size: tuple[int, int]) -> MatteFunction:
        return open_model(file).open(size, "auto", "alpha")

    judged: dict[str, list[JudgedClip]] = {name: [] for name in files}
    for done, frames in enumerate(clips, 1):
        parts = chunks.parts(frames)
        for name, clip in _judge_clip(parts, files, float_file, teacher, opened).items():
            judged[name].append(clip)
        if progress is not None:
            progress(done, len(clips), "scoring the exported models")
    for name, file in files.items():
        write_verdict(file.parent, judged[name])


def _judge_clip(
    parts: Iterable[MattingClip],
    files: Mapping[str, Path],
    float_file: Path,
    teacher: MattingModel,
    opened: Callable[[Path, tuple[int, int]], MatteFunction],
) -> dict[str, JudgedClip]:
    """Matte the chunks of one clip with all models."""
    reference = None
    noise = ClipErrors()
    models = {name: ClipErrors() for name in files}
    for part in parts:
        size = part.src.shape[-2], part.src.shape[-1]
        noisy_part = part._replace(src=add_noise(part.src[None], part.start)[0])
        frames = to_bytes(frames_for(teacher, part))
        noisy_frames = to_bytes(frames_for(teacher, noisy_part))
        for frame, noisy_frame in zip(frames, noisy_frames, strict=True):
            _, target, reference = opened(float_file, size)(frame, reference)
            noise.update(opened(float_file, size), noisy_frame, target)
            for name, errors in models.items():
                errors.update(opened(files[name], size), frame, target)
    judged = {}
    for name, errors in models.items():
        curves = {part.name: errors.curves}, {part.name: noise.curves}
        judged[name] = JudgedClip(
            name=part.name,
            frames=len(errors.curves[FLOAT_ALPHA]),
            size=size,
            difference=noise_ratio(*curves),
            flicker=noise_ratio(*curves, "dtssd_to_float"),
            fog=fog_without_people(*curves).get(part.name),
        )
    return judged


class ClipErrors:
    """One model's MAD and dtSSD to the float model in each frame of a clip."""

    def __init__(self) -> None:
        self.curves: dict[str, list[float]] = defaultdict(list)
        self._state = None
        self._last_error: np.ndarray | None = None

    def update(self, matte: MatteFunction, frame: Frame, target: Frame) -> None:
        """Matte the next frame, and compare its alpha with the target."""
        _, alpha, self._state = matte(frame, self._state)
        self.compare(alpha, target)

    def compare(self, alpha: Frame, target: Frame) -> None:
        """Compare the next alpha, (H, W) uint8, with that of the float model."""
        error = alpha.astype(np.int16) - target
        self.curves[FLOAT_ALPHA].append(cv2.norm(target, cv2.NORM_L1) / 255 / error.size)
        self.curves["mad_to_float"].append(1e3 * cv2.norm(error, cv2.NORM_L1) / 255 / error.size)
        if self._last_error is not None:
            change = cv2.norm(error - self._last_error, cv2.NORM_L2)
            self.curves["dtssd_to_float"].append(1e2 * change / 255 / error.size**0.5)
        self._last_error = error


def to_bytes(src: Tensor) -> Frame:
    """Return frames, (T, C, H, W) in [0, 1], as (T, H, W, C) uint8."""
    return (src * 255).round_().byte().permute(0, 2, 3, 1).contiguous().numpy()
