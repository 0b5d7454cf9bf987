"""Cache and average per-frame scores. Fits, `quantize` and `evaluate` share this cache."""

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
from ptq4vm.results.camera_noise import PerFrameScores
from ptq4vm.results.rows import Scores, fidelity_of, truth_metrics
from ptq4vm.results.run_folder import FRAMES, values_by_frame
from ptq4vm.settings.scoring import FLOAT_ALPHA
from ptq4vm.types import MattingClip
from ptq4vm.utils import distributed
from ptq4vm.utils.digests import short_hash
from ptq4vm.utils.files import write_sorted_json

NOISY = "noise"
"""Cache name for the noise floor: the float model's scores on frames with camera noise."""


def mean_scores(per_frame: PerFrameScores, held_out: PerFrameScores) -> Scores:
    """Average the per-frame scores, separately for evaluation clips and held-out clips."""
    means = _means(per_frame)
    return Scores(truth_metrics(means), fidelity_of(means), fidelity_of(_means(held_out)))


def _means(per_frame: PerFrameScores) -> dict[str, float]:
    joined: dict[str, list[float]] = defaultdict(list)
    for curves in per_frame.values():
        for metric, values in curves.items():
            joined[metric] += values
    return {metric: fmean(joined[metric]) for metric in sorted(joined.keys() - {FLOAT_ALPHA})}


def cache_path(clips: EvaluationChunks, model: str, scoring: Scoring, device: torch.device) -> Path:
    """Return the cache path for a model's scores, next to the reference float mattes.

    Args:
        clips: clips with float mattes.
        model: :data:`NOISY`, or the digest of a model's file.
        scoring: precision of the scored mattes.
        device: where the model runs.
    """
    key = {"model": model, "scoring": scoring, "chunks": clips.chunks, "version": __version__}
    key |= {"names": list(clips.source.names), "protocol": clips.protocol}
    return clips.folder / device_folder(device) / f"{short_hash(key)}.json"


def measure_once(path: Path, measure: Callable[[], PerFrameScores]) -> PerFrameScores:
    """Return the per-frame scores at a :func:`cache_path`, measuring them on a cache miss.

    All ranks must call this function.
    """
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
    """Progress counter for scored clips. Call it before each chunk.

    Args:
        progress: callback that receives the count.
        title: label of the progress line.
        total: number of clips across all ranks.
    """

    def __init__(self, progress: Progress, title: str, total: int) -> None:
        self.progress, self.title, self.total = progress, title, total
        self._done = 0

    def __call__(self, chunk: MattingClip) -> None:
        """Report the number of finished clips if this chunk starts a new clip."""
        if int(chunk.start) == 0:
            line = f"{self.title}: {self._done} of {self.total} clips done"
            self.progress(self._done, self.total, line)
            self._done += distributed.world_size()
