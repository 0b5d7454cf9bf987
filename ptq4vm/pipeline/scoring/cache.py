"""Scores as fits, `quantize` and `evaluate` share them: cached values by frame, and their means."""

from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from statistics import fmean

import torch

from ptq4vm import __version__
from ptq4vm.data.evaluation import EvaluationChunks
from ptq4vm.data.sources.base import Progress
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph.teacher import device_folder
from ptq4vm.metrics import Scoring
from ptq4vm.reporting.camera_noise import PerFrameScores
from ptq4vm.reporting.results import Scores, fidelity_of, truth_metrics
from ptq4vm.reporting.row_files import write_sorted_json
from ptq4vm.reporting.run_folder import FRAMES, values_by_frame
from ptq4vm.settings.scoring import FLOAT_ALPHA
from ptq4vm.types import MattingClip
from ptq4vm.utils import distributed
from ptq4vm.utils.digests import short_hash

NOISY = "noise"
"""Name in the cache of the float model on frames with camera noise."""


def mean_scores(per_frame: PerFrameScores, held_out: PerFrameScores) -> Scores:
    """Return the means over all frames of the evaluation clips, and of held-out people."""
    means = _means(per_frame)
    return Scores(truth_metrics(means), fidelity_of(means), fidelity_of(_means(held_out)))


def _means(per_frame: PerFrameScores) -> dict[str, float]:
    joined: dict[str, list[float]] = defaultdict(list)
    for curves in per_frame.values():
        for metric, values in curves.items():
            joined[metric] += values
    return {metric: fmean(joined[metric]) for metric in sorted(joined.keys() - {FLOAT_ALPHA})}


def cache_path(clips: EvaluationChunks, model: str, scoring: Scoring, device: torch.device) -> Path:
    """Return the place of a model's scores, next to the float mattes that they refer to.

    Args:
        clips: clips with float mattes.
        model: :data:`NOISY`, or the digest of a model's file.
        scoring: precision of the scored mattes.
        device: where the model runs.
    """
    key = {"model": model, "scoring": scoring, "chunks": clips.chunks, "version": __version__}
    key["names"] = list(clips.source.names)
    return clips.folder / device_folder(device) / f"{short_hash(key)}.json"


def measure_once(path: Path, measure: Callable[[], PerFrameScores]) -> PerFrameScores:
    """Return the values by frame at a :func:`cache_path`, measured if missing; collective."""
    per_frame = distributed.broadcast_from_main(_read_cached, path)
    if not per_frame:
        per_frame = measure()
        distributed.run_on_main(write_sorted_json, path.with_suffix(FRAMES), per_frame)
    return per_frame


def _read_cached(path: Path) -> PerFrameScores:
    try:
        return values_by_frame(path)
    except PTQ4VMError:  # a damaged file is replaced
        return {}


class ClipCounter:
    """Reporter of how many clips are scored; call it before each chunk.

    Args:
        progress: gets the count.
        title: what is scored.
        total: number of clips of all processes.
    """

    def __init__(self, progress: Progress, title: str, total: int) -> None:
        self.progress, self.title, self.total = progress, title, total
        self._done = 0

    def __call__(self, chunk: MattingClip) -> None:
        """Report the clips before this chunk, if it begins another one."""
        if int(chunk.start) == 0:
            line = f"{self.title}: {self._done} of {self.total} clips done"
            self.progress(self._done, self.total, line)
            self._done += distributed.world_size()
