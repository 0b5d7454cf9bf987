"""Judge exported files against the float model, running them the same way as `ptq4vm matte`."""

import platform
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import lru_cache
from importlib.metadata import version
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import cv2
import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.data.inputs import scored_part
from ptq4vm.data.masks import frames_for
from ptq4vm.data.scan.files import cover_crop_clip
from ptq4vm.data.sources.base import Progress
from ptq4vm.data.sources.videos import working_size
from ptq4vm.graph.teacher import make_teacher, scoring_copy
from ptq4vm.matting import MatteFunction, open_model
from ptq4vm.matting.runtimes.cpu import integer_instructions
from ptq4vm.matting.runtimes.exported_files import open_exported
from ptq4vm.matting.runtimes.model import Backend, ExportedModel, Ratio
from ptq4vm.matting.runtimes.sessions import import_runtime
from ptq4vm.model_files import megabytes
from ptq4vm.models.base import MattingModel, on_cpu
from ptq4vm.phases.matting_module import noise_levels
from ptq4vm.phases.recording.camera_noise import fog_without_people, noise_ratio
from ptq4vm.phases.recording.verdict import ClipScore, Verdict
from ptq4vm.pipeline.report.page import PLAYED_CLIPS, PLAYED_FRAMES, PlayedClip
from ptq4vm.settings.scoring import FLOAT_ALPHA
from ptq4vm.types import MattingClip
from ptq4vm.utils.digests import sha256_of
from ptq4vm.video import Frame


class _View(NamedTuple):
    """How a file sees a clip. Files with the same view share the float model's mattes."""

    size: tuple[int, int]
    ratio: float


def judge(
    files: Sequence[ExportedModel],
    teacher: MattingModel,
    data: VideoMattingDataModule,
    float_file: Path | None = None,
    size: tuple[int, int] | None = None,
    ratio: Ratio = "auto",
    threads: int | None = None,
    progress: Progress | None = None,
) -> tuple[list[Verdict], list[PlayedClip]]:
    """Score exported files on held-out clips, at the clips' own size.

    A file of one size gets the clips scaled and cropped to it.

    Args:
        files: exported models, each in its runtime.
        teacher: float model. If it takes a mask, the evaluation clips are used: they have masks.
        data: datamodule with the clips.
        float_file: export of the teacher for the files' sizes and ratios; by default one is made.
        size: frame height and width for files that take every size.
        ratio: downsample ratio.
        threads: maximum number of threads for a frame.
        progress: called after each clip.

    Returns:
        A verdict for each file, and the first file's worst clips without true alpha. Their alphas
        are by path, for the files that see them at the same size.
    """
    chunks = data.evaluation_set
    if teacher.mask is None:
        chunks = data.unscaled_clips()
        chunks.find_people(make_teacher(scoring_copy(teacher)))
    reference = open_model(float_file or on_cpu(teacher))

    @lru_cache(2 * len(files))  # consecutive clips often have the same size
    def opened(model: Backend, view: _View) -> MatteFunction:
        return model.open(*view, "alpha", threads)

    def view_of(file: ExportedModel, of_clip: tuple[int, int]) -> _View:
        seen = file.description["size"] or size or of_clip
        return _View(seen, file.choose_ratio(ratio, seen))

    scores: dict[ExportedModel, list[ClipScore]] = defaultdict(list)
    worst: list[tuple[float, PlayedClip]] = []
    clips = chunks.clips()
    for done, frames in enumerate(clips, 1):
        scorers: dict[_View, _ClipScorer] = {}
        for part in chunks.parts(frames):
            for file in files if not scorers else ():
                view = view_of(file, (part.src.shape[-2], part.src.shape[-1]))
                scorers.setdefault(view, _ClipScorer(view, reference, opened)).add(file)
            for scorer in scorers.values():
                scorer.update(part, teacher)
        for scorer in scorers.values():
            for file, score in scorer.scores(part.name).items():
                scores[file].append(score)
        if played := next(iter(scorers.values())).played(part.name):
            worst.append((scores[files[0]][-1].difference or 0.0, played))
            worst = sorted(worst, key=lambda pair: -pair[0])[:PLAYED_CLIPS]
        if progress is not None:
            progress(done, len(clips), "scoring the exported models")
    opened.cache_clear()
    pictures = [tree_map_only(Tensor, lambda codes: codes / 255, played) for _, played in worst]
    return [_verdict(file, scores[file]) for file in files], pictures


def judge_page(
    file: Path, float_file: Path, teacher: MattingModel, size: tuple[int, int], clip: Path | None
) -> Verdict:
    """Score the model of a web page at the page's frame size, on a clip or on a built-in one."""
    place: dict[str, Any] = (
        {"height": size[0], "width": size[1]} if clip is None else scored_part(clip)
    )
    data = VideoMattingDataModule(**place, eval_clips=1, eval_frames=PLAYED_FRAMES)
    data.attach(make_teacher(teacher))
    (verdict,), _ = judge([open_exported(file)], teacher, data, float_file, size)
    return verdict


def _verdict(file: ExportedModel, clips: list[ClipScore]) -> Verdict:
    return Verdict(
        file=str(file.path),
        clips=clips,
        sha256=sha256_of(file.path),
        model=file.description.get("model", ""),
        bits=file.description["bits"],
        size_mb=megabytes(file.path),
        runtime=file.runtime,
        runtime_version=_version_of(file.runtime),
        cpu=f"{platform.machine()} {integer_instructions()}".strip(),
    )


def _version_of(runtime: str) -> str:
    # The module knows it also for builds of another name, such as onnxruntime-gpu.
    package = {"litert": "ai-edge-litert", "executorch": "executorch"}.get(runtime)
    return version(package) if package else str(import_runtime(runtime).__version__)


class _ClipScorer:
    """Mattes one clip with the float model, with it after camera noise, and with some files."""

    def __init__(
        self, view: _View, reference: Backend, opened: Callable[..., MatteFunction]
    ) -> None:
        self._view, self._opened = view, opened
        self._reference, self._state = opened(reference, view), None
        self._noise = ClipErrors()
        self._errors: dict[ExportedModel, ClipErrors] = {}
        self._pictures: list[list[Tensor]] = []

    def add(self, file: ExportedModel) -> None:
        self._errors[file] = ClipErrors()

    def update(self, part: MattingClip, teacher: MattingModel) -> None:
        src = cover_crop_clip(frames_for(teacher, part), self._view.size).clamp(0, 1)
        for number, frame in enumerate(to_bytes(src), part.start):
            _, target, self._state = self._reference(frame, self._state)
            self._noise.update(self._reference, with_noise(frame, number), target)
            images = [frame[..., :3], target]
            for file, errors in self._errors.items():
                images.append(errors.update(self._opened(file, self._view), frame, target))
            if part.pha is None and len(self._pictures) < PLAYED_FRAMES:
                self._pictures.append([_shrink(image) for image in images])

    def scores(self, name: str) -> dict[ExportedModel, ClipScore]:
        scores = {}
        for file, errors in self._errors.items():
            curves = {name: errors.curves}, {name: self._noise.curves}
            changes = errors.curves.get("dtssd_to_float")
            scores[file] = ClipScore(
                name=name,
                frames=len(errors.curves[FLOAT_ALPHA]),
                size=self._view.size,
                difference=noise_ratio(*curves),
                flicker=noise_ratio(*curves, "dtssd_to_float"),
                fog=fog_without_people(*curves).get(name),
                downsample_ratio=self._view.ratio,
                mad=fmean(errors.curves["mad_to_float"]),
                dtssd=fmean(changes) if changes else None,
            )
        return scores

    def played(self, name: str) -> PlayedClip | None:
        """Return the first frames for a report, as uint8 to save memory."""
        if not self._pictures:
            return None
        src, float_alpha, *alphas = map(torch.stack, zip(*self._pictures, strict=True))
        paths = [str(file.path) for file in self._errors]
        return PlayedClip(name, src, None, float_alpha, dict(zip(paths, alphas, strict=True)))


def _shrink(image: Frame) -> Tensor:
    """Return a frame or an alpha at the working size, (C, h, w) uint8."""
    height, width = working_size(*image.shape[:2])
    small = cv2.resize(image, (width, height), interpolation=cv2.INTER_AREA)
    return torch.from_numpy(small).view(height, width, -1).permute(2, 0, 1)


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
        self.curves["mad_to_float"].append(1e3 * cv2.norm(error, cv2.NORM_L1) / 255 / error.size)
        if self._last_error is not None:
            change = cv2.norm(error - self._last_error, cv2.NORM_L2)
            self.curves["dtssd_to_float"].append(1e2 * change / 255 / error.size**0.5)
        self._last_error = error


def with_noise(frame: Frame, number: int) -> Frame:
    """Return a clip's frame, (H, W, C) uint8, with camera noise. A mask stays as it is."""
    planes = list(cv2.split(frame))
    for color, levels in enumerate(noise_levels((3, *frame.shape[:2]), number).numpy()):
        planes[color] = cv2.add(planes[color], levels, dtype=cv2.CV_8U)  # which saturates
    return np.asarray(cv2.merge(planes), np.uint8)


def to_bytes(src: Tensor) -> Frame:
    """Return frames, (T, C, H, W) in [0, 1], as (T, H, W, C) uint8."""
    return (src * 255).round_().byte().permute(0, 2, 3, 1).contiguous().numpy()
