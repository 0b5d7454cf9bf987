"""Score exported models on held-out clips, running them the same way as `ptq4vm matte`."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import cast

import cv2
import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.data.evaluation import EvaluationChunks
from ptq4vm.data.masks import frames_for
from ptq4vm.data.sources.base import Progress
from ptq4vm.data.sources.videos import working_size
from ptq4vm.graph.teacher import make_teacher
from ptq4vm.matting import MatteFunction, open_model
from ptq4vm.matting.model import ExportedModel
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.fitting.matting_module import add_noise
from ptq4vm.reporting.camera_noise import fog_without_people, noise_ratio
from ptq4vm.reporting.page import PLAYED_CLIPS, PLAYED_FRAMES, PlayedClip
from ptq4vm.reporting.verdict import ClipScore, write_verdict
from ptq4vm.settings.scoring import FLOAT_ALPHA
from ptq4vm.types import MattingClip
from ptq4vm.video import Frame


def evaluate_exports(
    files: Mapping[str, Path],
    float_file: Path,
    teacher: MattingModel,
    data: VideoMattingDataModule,
    progress: Progress | None = None,
) -> list[PlayedClip]:
    """Score exported models against the float export; write ``verdict.json`` next to each.

    Args:
        files: exported models by name.
        float_file: exported float model.
        teacher: float model. If it needs a mask or doesn't downsample frames, the evaluation clips
            are used instead, since they have masks and fit in memory.
        data: datamodule with the held-out clips.
        progress: called after each clip.

    Returns:
        The last model's worst clips for the report, except clips with true alpha.
    """
    takes_any_clip = teacher.working_multiple is not None and teacher.mask is None
    chunks: EvaluationChunks = data.unscaled_clips() if takes_any_clip else data.evaluation_set
    if takes_any_clip:
        chunks.find_people(make_teacher(teacher))
    clips = chunks.clips()
    exports = {name: cast(ExportedModel, open_model(file)) for name, file in files.items()}

    @lru_cache(len(files) + 1)  # consecutive clips often have the same size
    def opened(file: Path, size: tuple[int, int]) -> MatteFunction:
        return open_model(file).open(size, "auto", "alpha")

    clip_scores: dict[str, list[ClipScore]] = {name: [] for name in files}
    worst: list[tuple[float, PlayedClip]] = []
    for done, frames in enumerate(clips, 1):
        scores, played = _score_clip(chunks.parts(frames), files, float_file, teacher, opened)
        for name, clip in scores.items():
            ratio = exports[name].choose_ratio("auto", clip.size)
            clip_scores[name].append(replace(clip, downsample_ratio=ratio))
        if played is not None:
            *_, last_score = scores.values()
            worst.append((last_score.difference or 0.0, played))
            worst = sorted(worst, key=lambda pair: -pair[0])[:PLAYED_CLIPS]
        if progress is not None:
            progress(done, len(clips), "scoring the exported models")
    for name, file in files.items():
        write_verdict(file.parent, clip_scores[name])
    opened.cache_clear()
    return [tree_map_only(Tensor, lambda codes: codes / 255, played) for _, played in worst]


def _score_clip(
    parts: Iterable[MattingClip],
    files: Mapping[str, Path],
    float_file: Path,
    teacher: MattingModel,
    opened: Callable[[Path, tuple[int, int]], MatteFunction],
) -> tuple[dict[str, ClipScore], PlayedClip | None]:
    """Score all models on one clip. Also return report frames, as uint8 to save memory."""
    reference = None
    noise = ClipErrors()
    models = {name: ClipErrors() for name in files}
    pictures: list[list[Tensor]] = []
    for part in parts:
        size = part.src.shape[-2], part.src.shape[-1]
        noisy_part = part._replace(src=add_noise(part.src[None], part.start)[0])
        frames = to_bytes(frames_for(teacher, part))
        noisy_frames = to_bytes(frames_for(teacher, noisy_part))
        for frame, noisy_frame in zip(frames, noisy_frames, strict=True):
            _, target, reference = opened(float_file, size)(frame, reference)
            noise.update(opened(float_file, size), noisy_frame, target)
            images = [frame[..., :3], target]
            for name, errors in models.items():
                images.append(errors.update(opened(files[name], size), frame, target))
            if part.pha is None and len(pictures) < PLAYED_FRAMES:
                pictures.append([_shrink(image) for image in images])
    clip_scores = {}
    for name, errors in models.items():
        curves = {part.name: errors.curves}, {part.name: noise.curves}
        clip_scores[name] = ClipScore(
            name=part.name,
            frames=len(errors.curves[FLOAT_ALPHA]),
            size=size,
            difference=noise_ratio(*curves),
            flicker=noise_ratio(*curves, "dtssd_to_float"),
            fog=fog_without_people(*curves).get(part.name),
        )
    if not pictures:
        return clip_scores, None
    src, float_alpha, *alphas = map(torch.stack, zip(*pictures, strict=True))
    quantized = dict(zip(files, alphas, strict=True))
    return clip_scores, PlayedClip(part.name, src, None, float_alpha, quantized)


def _shrink(image: Frame) -> Tensor:
    """Return a frame or an alpha at the working size, (C, h, w) uint8."""
    height, width = working_size(*image.shape[:2])
    small = cv2.resize(image, (width, height), interpolation=cv2.INTER_AREA)
    return torch.from_numpy(small).view(height, width, -1).permute(2, 0, 1)


class ClipErrors:
    """Per-frame MAD and dtSSD between one model and the float model, for one clip."""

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
        self.curves["mad_to_float"].append(1e3 * cv2.norm(error, cv2.NORM_L1) / 255 / error.size)
        if self._last_error is not None:
            change = cv2.norm(error - self._last_error, cv2.NORM_L2)
            self.curves["dtssd_to_float"].append(1e2 * change / 255 / error.size**0.5)
        self._last_error = error


def to_bytes(src: Tensor) -> Frame:
    """Return frames, (T, C, H, W) in [0, 1], as (T, H, W, C) uint8."""
    return (src * 255).round_().byte().permute(0, 2, 3, 1).contiguous().numpy()
