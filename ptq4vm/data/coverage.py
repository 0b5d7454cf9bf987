"""What a score covers: set, clips, frames, downsample ratio and protocol."""

import posixpath
from collections.abc import Collection, Iterable
from pathlib import Path

from ptq4vm.data.evaluation import EvaluationChunks
from ptq4vm.data.sources.base import ClipSource
from ptq4vm.data.sources.builtin import Builtin
from ptq4vm.data.sources.composites import PeopleSource
from ptq4vm.data.sources.image_folders import EvaluationTree
from ptq4vm.graph import NetworkCost, network_cost
from ptq4vm.models.base import MattingModel, at_scoring_ratio, scoring_ratio
from ptq4vm.settings.scoring import Coverage, Protocol
from ptq4vm.types import FrameModel


def describe_clips(
    clips: EvaluationChunks,
    network: FrameModel | None,
    calibration: Collection[Path] = (),
    protocol: Protocol | None = None,
) -> Coverage:
    """Return what a score on these clips covers.

    Args:
        clips: The scored clips.
        network: The scored network; None for mattes from files.
        calibration: Absolute paths of the files and frame folders that were calibration data.
        protocol: Scoring protocol; by default ``clips.protocol``.
    """
    source, scored, sizes = clips.source, clips.clips(), set(clips.sizes)
    ratios = set()
    if network is not None:
        ratios = {scoring_ratio(network, clips.downsample_ratio(*size)) for size in sizes}
    calibrated = 0
    for clip, _, _ in scored if calibration else ():
        for _, file in source.files(clip, 0, 1)[:1]:  # the person comes first
            calibrated += file.resolve() in calibration or file.resolve().parent in calibration
    return Coverage(
        name=_name_set(source),
        clips=len(scored),
        frames=sum(_count_scored(source, clip, stop) for clip, _, stop in scored),
        all_clips=len(source),
        all_frames=sum(source.num_frames(clip) for clip, _, _ in scored),
        size=clips.largest_size,
        ratios=tuple(sorted(ratios)),
        protocol=(protocol or clips.protocol) if clips.has_true_alpha else None,
        calibrated=calibrated,
        has_one_size=len(sizes) == 1,
    )


def cost_on(clips: EvaluationChunks, network: MattingModel) -> NetworkCost:
    """Return the cost of a network on the largest of these clips, at the ratio of its score."""
    size = clips.largest_size
    with at_scoring_ratio(network, clips.downsample_ratio(*size)):
        return network_cost(network, *size)


def calibration_paths(sources: Iterable[ClipSource]) -> set[Path]:
    """Return the absolute paths of the people in opened calibration sources."""
    entries = [entry for source in sources for entry in source.used_entries]
    return {entry.path.resolve() for entry in entries if entry.kind != "background"}


def _name_set(source: ClipSource) -> str:
    if isinstance(source, Builtin):
        return "built-in clips"
    if isinstance(source, PeopleSource):
        return f"{_name_set(source.people)} on built-in backgrounds"
    folder = posixpath.commonpath([posixpath.dirname(name) for name in source.names])
    if isinstance(source, EvaluationTree):
        return posixpath.normpath(f"{source.data_set}/{folder}")
    return folder or source.root.resolve().name  # type: ignore[attr-defined]


def _count_scored(source: ClipSource, clip: int, stop: int) -> int:
    """Return the number of frames that count, among the first ``stop`` frames of a clip."""
    if isinstance(source, EvaluationTree):  # only some frames may be annotated
        return sum(alpha is not None for alpha in source.layers[clip]["pha"][:stop])
    return stop
