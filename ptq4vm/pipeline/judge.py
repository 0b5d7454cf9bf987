"""Judge exported files against the float model, running them the same way as `ptq4vm matte`."""

from collections import defaultdict
from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path
from statistics import fmean
from typing import Any

import cv2
import numpy as np

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.data.evaluation.chunks import Chunk
from ptq4vm.data.inputs import scored_part
from ptq4vm.data.sources.base import Progress
from ptq4vm.graph.teacher import make_teacher
from ptq4vm.matting import MatteFunction
from ptq4vm.matting.runtimes.cpu import cpu_kind, cpu_name
from ptq4vm.matting.runtimes.description import counts_pixels_in_floats
from ptq4vm.matting.runtimes.exported_files import open_exported
from ptq4vm.matting.runtimes.model import ExportedModel
from ptq4vm.matting.runtimes.sessions import import_runtime
from ptq4vm.model_files import megabytes
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.matting_module import noise_levels
from ptq4vm.pipeline.clip_player import ClipPlayer, Mattes, View
from ptq4vm.pipeline.clip_player import to_bytes as to_bytes
from ptq4vm.results.camera_noise import DTSSD_FLOOR, MAD_FLOOR
from ptq4vm.results.verdict import ClipScore, Verdict
from ptq4vm.settings.scoring import FLOAT_ALPHA, has_person
from ptq4vm.utils.digests import sha256_of
from ptq4vm.utils.progress import print_notes
from ptq4vm.video import Frame

_PAGE_FRAMES = 24
_MAD, _DTSSD, _COLOR = "mad_to_float", "dtssd_to_float", "foreground_to_float"


def judge(
    files: Sequence[ExportedModel], player: ClipPlayer, progress: Progress | None = None
) -> list[Verdict]:
    """Score exported files on held-out clips, and return a verdict without limits for each.

    Args:
        files: exported models, each in its runtime.
        player: has the clips and the float model.
        progress: called after each clip.
    """
    for file in files:
        if counts_pixels_in_floats(file.description):
            advice = "at OpenVINO's default precision it can draw lines. Export it again."
            print_notes([f"outdated    {file.path} is from ptq4vm 0.12 or earlier: {advice}"])
    scores: dict[ExportedModel, list[ClipScore]] = defaultdict(list)
    for done, clip in enumerate(player.clips, 1):
        for view, group in player.group_by_view(files, clip):
            for file, score in _score_clip(player, clip, view, group).items():
                scores[file].append(score)
        if progress is not None:
            progress(done, len(player.clips), "scoring the exported models")
    return [_verdict(file, scores[file]) for file in files]


def judge_page(
    file: Path, float_file: Path, teacher: MattingModel, size: tuple[int, int], clip: Path | None
) -> Verdict:
    """Score the model of a web page at the page's frame size, on a clip or on a built-in one."""
    place: dict[str, Any] = (
        {"height": size[0], "width": size[1]} if clip is None else scored_part(clip)
    )
    data = VideoMattingDataModule(**place, eval_clips=1, eval_frames=_PAGE_FRAMES)
    data.attach(make_teacher(teacher))
    (verdict,) = judge([open_exported(file)], ClipPlayer(teacher, data, float_file, size))
    return verdict


def is_current(verdict: Verdict, file: ExportedModel) -> bool:
    """Return whether a stored verdict on an unchanged file is what :func:`judge` would give here.

    It must follow today's rules, and come from this version of the runtime on this kind of CPU.
    """
    has_all_scores = all(clip.noise is not None for clip in verdict.clips)
    here = file.runtime, _version_of(file.runtime), cpu_kind()
    return has_all_scores and (verdict.runtime, verdict.runtime_version, verdict.cpu) == here


def _verdict(file: ExportedModel, clips: list[ClipScore]) -> Verdict:
    return Verdict(
        file=str(file.path),
        clips=clips,
        sha256=sha256_of(file.path),
        model=file.description.get("model", ""),
        bits=file.description["bits"],
        size_mb=megabytes(file.path),
        target=file.description["target"],
        runtime=file.runtime,
        runtime_version=_version_of(file.runtime),
        cpu=cpu_kind(),
        cpu_name=cpu_name(),
    )


def _version_of(runtime: str) -> str:
    # The module knows it also for builds of another name, such as onnxruntime-gpu.
    package = {"litert": "ai-edge-litert", "executorch": "executorch"}.get(runtime)
    return version(package) if package else str(import_runtime(runtime).__version__)


def _score_clip(
    player: ClipPlayer, clip: Chunk, view: View, files: Sequence[ExportedModel]
) -> dict[ExportedModel, ClipScore]:
    """Matte a clip with the float model, with it after camera noise, and with each file."""
    float_stream = player.start(player.float_model, view)
    noisy_stream = player.start(player.float_model, view)
    streams = {file: player.start(file, view) for file in files}
    noise = ClipErrors()
    errors = {file: ClipErrors() for file in files}
    for number, (frame, _) in enumerate(player.frames(clip, view)):
        target = float_stream(frame)
        noise.compare_mattes(noisy_stream(with_noise(frame, number)), target)
        for file, stream in streams.items():
            errors[file].compare_mattes(stream(frame), target)

    scores = {}
    for file in files:
        if "fgr" not in file.description["layout"].mattes:
            del errors[file].curves[_COLOR]
        scores[file] = _clip_score(player.name_of(clip), view, errors[file], noise)
    return scores


def _clip_score(name: str, view: View, errors: ClipErrors, noise: ClipErrors) -> ClipScore:
    def times_noise(metric: str, floor: float) -> float | None:
        if metric not in errors.curves:
            return None
        return fmean(errors.curves[metric]) / max(fmean(noise.curves[metric]), floor)

    difference, foreground = times_noise(_MAD, MAD_FLOOR), times_noise(_COLOR, MAD_FLOOR)
    worse_metric = _COLOR if (foreground or 0.0) > (difference or 0.0) else _MAD
    mad = fmean(errors.curves[_MAD])
    return ClipScore(
        name=name,
        frames=len(errors.curves[_MAD]),
        size=view.size,
        difference=difference,
        flicker=times_noise(_DTSSD, DTSSD_FLOOR),
        fog=None if has_person(noise.curves[FLOAT_ALPHA]) else mad,
        downsample_ratio=view.ratio,
        mad=mad,
        dtssd=fmean(errors.curves[_DTSSD]) if _DTSSD in errors.curves else None,
        foreground=foreground,
        noise=fmean(noise.curves[_MAD]),
        worst_frame=int(np.argmax(errors.curves[worse_metric])),
    )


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
        self.curves[_MAD].append(1e3 * cv2.norm(error, cv2.NORM_L1) / 255 / error.size)
        if self._last_error is not None:
            change = cv2.norm(error - self._last_error, cv2.NORM_L2)
            self.curves[_DTSSD].append(1e2 * change / 255 / error.size**0.5)
        self._last_error = error

    def compare_mattes(self, mattes: Mattes, target: Mattes) -> None:
        """Compare the next alpha and foreground with those of the float model."""
        self.compare(mattes.alpha, target.alpha)
        self.curves[_COLOR].append(1e3 * cv2.mean(mattes.color_error(target))[0])


def with_noise(frame: Frame, number: int) -> Frame:
    """Return a clip's frame, (H, W, C) uint8, with camera noise. A mask stays as it is."""
    planes = list(cv2.split(frame))
    for color, levels in enumerate(noise_levels((3, *frame.shape[:2]), number).numpy()):
        planes[color] = cv2.add(planes[color], levels, dtype=cv2.CV_8U)  # which saturates
    return np.asarray(cv2.merge(planes), np.uint8)
