"""Build the report of a run: sample frames, per-layer quantization noise and runtime support."""

from collections.abc import Mapping, Sequence
from copy import copy
from itertools import chain
from pathlib import Path
from typing import Any

import torch

from ptq4vm.calibration import make_teacher
from ptq4vm.data import VideoMattingDataModule, Videos
from ptq4vm.data.evaluation import EvaluationChunks
from ptq4vm.data.masks import frames_for
from ptq4vm.deploy.checked_export import onnx_target
from ptq4vm.deploy.targets import target_violations
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph.teacher import find_people
from ptq4vm.model_files import REPORT
from ptq4vm.models.base import MattingModel, at_scoring_ratio
from ptq4vm.pipeline.release import judge_found_files
from ptq4vm.pipeline.report.judged_clips import play_judged_files
from ptq4vm.pipeline.report.layers import describe_layers, learned_blocks, measure_signal
from ptq4vm.pipeline.report.page import (
    PLAYED_CLIPS,
    PLAYED_FRAMES,
    LayerReport,
    PlayedClip,
    write_page,
)
from ptq4vm.pipeline.report.run_files import run_files
from ptq4vm.pipeline.report.summary import rank_clips
from ptq4vm.pipeline.run_inputs import load_networks, open_teacher_and_data
from ptq4vm.results.judged_on import read_judged_on
from ptq4vm.results.run_folder import RunFolder
from ptq4vm.results.run_index import find_finished
from ptq4vm.settings.frames import auto_downsample_ratio
from ptq4vm.settings.targets import TARGETS
from ptq4vm.types import FrameModel, MattingClip
from ptq4vm.utils.overwrite import check_output, require_not_inputs, require_replaceable
from ptq4vm.utils.progress import WorkBar
from ptq4vm.video.listing import media_files

_MEASURED = 4
"""Number of frames on which per-layer quantization noise is measured."""
_MARKS = (b": quantization report</title>", b"ptq4vm")
"""What the reports of all versions contain."""


def report_run(
    folder: str | Path, out: str | Path | None = None, overwrite: bool = False
) -> tuple[Path, str | None]:
    """Write the report of a finished run from its folder and some frames of its evaluation clips.

    Exported files next to the model are timed and judged first, unless their verdict is current.
    They get the clips and frames of the last release.

    Args:
        folder: folder of a run or of a fit.
        out: HTML file; by default ``report.html`` in the run folder.
        overwrite: also replace a file that isn't a report of ptq4vm.

    Returns:
        The HTML file, and the reason why it has no frames (None if it has frames).

    Raises:
        PTQ4VMError: The run is unfinished or damaged, or the file can't be written.
    """
    run = find_finished(Path(folder))
    path = Path(out or run.folder / REPORT)
    judged = read_judged_on(run.folder)
    clip_files = media_files(judged.data or run.data_root)
    require_not_inputs([path], chain(run_files(run.folder), [run.settings["weights"]], clip_files))
    check_output(path, overwrite, _is_report)
    networks = load_networks(run)
    clips: list[PlayedClip] = []
    teacher = problem = None
    try:
        teacher, data = open_teacher_and_data(run, networks, judged)
    except PTQ4VMError as error:  # data or float weights were moved; report the rest
        problem = str(error)
    else:
        with WorkBar(transient=True) as bar:
            for bits, network in networks.items():
                judge_found_files(
                    run.files_folder(bits), network, teacher, data, judged.frames, bar
                )
        try:
            clips = play_clips(data, run, teacher, networks)
        except PTQ4VMError as error:
            problem = str(error)
    inside = analyze_layers(networks, teacher, clips)
    check_output(path, overwrite, _is_report)
    write_page(run, clips, inside, path, problem)
    return path, problem


def _is_report(path: Path) -> bool:
    page = path.read_bytes()
    return page.lstrip().startswith(b"<!doctype html") and all(mark in page for mark in _MARKS)


def write_report(
    run: RunFolder,
    data: VideoMattingDataModule,
    teacher: MattingModel,
    networks: dict[str, MattingModel],
) -> None:
    """Write the report of a run, from clips and models that are already loaded.

    Args:
        run: the finished run.
        data: datamodule with the evaluation clips.
        teacher: float model.
        networks: final quantized models by bits.

    Raises:
        PTQ4VMError: A file in the run folder is damaged, or the report can't be written.
    """
    clips = play_clips(data, run, teacher, networks)
    inside = analyze_layers(networks, teacher, clips)
    require_replaceable([run.folder / REPORT], _is_report)
    write_page(run, clips, inside, run.folder / REPORT)


def analyze_layers(
    networks: dict[str, MattingModel], teacher: MattingModel | None, clips: Sequence[PlayedClip]
) -> dict[str, LayerReport]:
    """Describe the layers, learned blocks and runtimes of each quantized model, by bits.

    Args:
        networks: quantized models by bits.
        teacher: float model, if available.
        clips: clips from :func:`play_clips`. Quantization noise is measured on the first clip. The
            measurement is skipped without clips or a teacher.
    """
    size = clips[0].src.shape[-2:] if clips else (64, 64)
    layer_reports = {}
    for bits, network in networks.items():
        qconfig = network.qconfig
        if qconfig is None:  # a slim model
            continue
        signals = {}
        if teacher is not None and clips:
            first = MattingClip(clips[0].src[:_MEASURED], mask=clips[0].float_alpha[:_MEASURED])
            ratio = auto_downsample_ratio(*size)
            with at_scoring_ratio(teacher, ratio), at_scoring_ratio(network, ratio):
                signals = measure_signal(teacher, network, frames_for(network, first))
        layer_reports[bits] = LayerReport(
            describe_layers(network, *size),
            learned_blocks(network),
            [name for name, _ in network.named_modules() if name in qconfig.ignored_modules],
            _find_runtimes(network),
            signals,
        )
    return layer_reports


def _find_runtimes(network: MattingModel) -> dict[str, str | None]:
    """Map each runtime to the reason it can't run the model in integers, or to None if it can."""
    default = onnx_target(network, None)
    problems: dict[str, str | None] = {}
    for target in TARGETS.values():
        if target.is_runtime:
            problem = next(target_violations(network, target), None)
            if problem is not None and target.name == default:
                problem = (
                    "runs the file for every frame size, with the same result in wider arithmetic"
                )
            elif problem is not None:
                problem = f"not as it is: {problem}"
            problems[target.title] = problem
    return problems


def play_clips(
    data: VideoMattingDataModule,
    run: RunFolder,
    teacher: MattingModel,
    networks: Mapping[str, MattingModel],
) -> list[PlayedClip]:
    """Matte the worst clips with the judged files, or with the checkpoints if there are none.

    Args:
        data: datamodule with evaluation clips.
        run: the run.
        teacher: float model.
        networks: quantized models by bits.
    """
    return play_judged_files(run, teacher, data) or _play_checkpoints(data, run, teacher, networks)


@torch.inference_mode()
def _play_checkpoints(
    data: VideoMattingDataModule,
    run: RunFolder,
    teacher: MattingModel,
    networks: Mapping[str, MattingModel],
) -> list[PlayedClip]:
    """Matte the first frames of the clips on which the last model was scored, worst clip first."""
    differences = rank_clips(run, run.final[run.rows[-1].plan])
    chunks = data.evaluation_set
    is_held_out = bool(differences.keys() - set(chunks.source.names))
    if is_held_out:
        chunks = data.unscaled_clips()
    numbers = [clip.clip for clip in chunks.clips()]
    numbers.sort(key=lambda number: -differences.get(chunks.source.names[number], 0.0))
    numbers = numbers[:PLAYED_CLIPS]
    chunks = chunks.select(chunk for chunk in chunks.chunks if chunk.clip in numbers)
    if is_held_out:
        _shrink_and_find_people_(chunks, teacher)
    played = []
    for number in numbers:
        clip = _beginning(chunks, number)
        if teacher.mask is not None and clip.pha is None and clip.mask is None:
            clip = clip._replace(mask=find_people(teacher.runs_on, clip.src[None]).pha[0])
        float_alpha = _matte(teacher, clip) if clip.float_pha is None else clip.float_pha
        quantized = {bits: _matte(model, clip) for bits, model in networks.items()}
        played.append(PlayedClip(clip.name, clip.src, clip.pha, float_alpha, quantized))
    return played


def _matte(network: FrameModel, clip: MattingClip) -> torch.Tensor:
    with at_scoring_ratio(network, clip.downsample_ratio):
        return network.unroll(frames_for(network, clip)[None]).pha[0]


def _shrink_and_find_people_(chunks: EvaluationChunks, teacher: MattingModel) -> None:
    """Let a view of held-out clips begin where people appear, at the working size."""
    chunks.find_people(make_teacher(teacher))
    if isinstance(chunks.source, Videos):
        chunks.source = copy(chunks.source)
        chunks.source.own_sizes = True


def _beginning(chunks: EvaluationChunks, number: int) -> MattingClip:
    """Return the first frames of an evaluation clip, joined from its chunks."""
    parts = [
        chunks[index]
        for index, chunk in enumerate(chunks.chunks)
        if chunk.clip == number and chunk.start < PLAYED_FRAMES
    ]

    def join(frames: list[Any]) -> Any:
        return None if frames[0] is None else torch.cat(frames)[:PLAYED_FRAMES]

    return MattingClip(
        src=join([part.src for part in parts]),
        pha=join([part.pha for part in parts]),
        float_pha=join([part.float_pha for part in parts]),
        mask=join([part.mask for part in parts]),
        name=parts[0].name,
        downsample_ratio=parts[0].downsample_ratio,
    )
