"""The clips that a fit is scored on, and the subset used for validation."""

from itertools import chain
from typing import NamedTuple

from torch.utils.data import ConcatDataset, DataLoader

from ptq4vm.data.evaluation import EvaluationChunks, evaluation_loader
from ptq4vm.types import MattingClip
from ptq4vm.utils import distributed


class FitClips(NamedTuple):
    """Clips with the float network's mattes."""

    unlimited: EvaluationChunks
    """All evaluation clips. Chunks beyond the trainer's batch limit have no mattes."""
    evaluation: EvaluationChunks
    """The evaluation clips within the trainer's batch limit."""
    held_out: EvaluationChunks | None
    """Held-out videos; None if they aren't scored separately from the evaluation clips."""

    def few(self, count: int | None, frames: int | None) -> list[EvaluationChunks]:
        """Return the clips for validation, by set.

        Args:
            count: Number of clips: held-out videos, plus one clip with true alpha. None gives all
                evaluation clips.
            frames: Maximum number of frames of each clip; None for all.
        """
        parts = [self.unlimited if count is None else self.evaluation.spread(count)]
        if self.held_out is not None and count is not None:
            people = self.held_out.spread(max(1, count - 1))
            parts = [people, self.evaluation.spread(count - len(people.clips()))]
        return [part.first_frames(frames) if frames else part for part in parts]

    def few_clips(
        self, count: int | None, num_workers: int, frames: int | None = None
    ) -> DataLoader[MattingClip]:
        """Return a loader of :meth:`few`."""
        parts = self.few(count, frames)
        by_clip, offset = [], 0
        for part in parts:
            for indices in part.by_clip():
                by_clip.append([offset + index for index in indices])
            offset += len(part)
        return evaluation_loader(ConcatDataset(parts), by_clip, num_workers)


def within_limit(clips: EvaluationChunks, limit: int | float) -> EvaluationChunks:
    """Return the chunks that any rank reads under a per-rank limit like ``limit_val_batches``."""
    kept = []
    for rank in range(distributed.world_size()):
        shard = list(chain.from_iterable(clips.by_clip()[rank :: distributed.world_size()]))
        kept += shard[: limit if isinstance(limit, int) else int(limit * len(shard))]
    return clips.select(clips.chunks[index] for index in sorted(kept))
