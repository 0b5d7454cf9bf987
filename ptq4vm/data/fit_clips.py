"""The clips on which a fit is scored, and those among them on which it validates."""

from itertools import chain
from typing import NamedTuple

from torch.utils.data import ConcatDataset, DataLoader

from ptq4vm.data.evaluation import EvaluationChunks, evaluation_loader
from ptq4vm.types import MattingClip
from ptq4vm.utils import distributed


class FitClips(NamedTuple):
    """Clips with the float network's mattes."""

    unlimited: EvaluationChunks
    """All evaluation clips. Those beyond the trainer's limit have no mattes."""
    evaluation: EvaluationChunks
    """The evaluation clips within that limit."""
    held_out: EvaluationChunks | None
    """Held-out videos, unless they are the evaluation clips."""

    def few_clips(self, count: int, num_workers: int) -> DataLoader[MattingClip]:
        """Return a loader of some held-out videos, and one evaluation clip for its true alpha."""
        parts = [self.evaluation.spread(count)]
        if self.held_out is not None:
            people = self.held_out.spread(max(1, count - 1))
            parts = [people, self.evaluation.spread(count - len(people.clips()))]
        by_clip, offset = [], 0
        for part in parts:
            for indices in part.by_clip():
                by_clip.append([offset + index for index in indices])
            offset += len(part)
        return evaluation_loader(ConcatDataset(parts), by_clip, num_workers)


def within_limit(clips: EvaluationChunks, limit: int | float) -> EvaluationChunks:
    """Return the chunks that all ranks together read under a limit like ``limit_val_batches``."""
    kept = []
    for rank in range(distributed.world_size()):
        share = list(chain.from_iterable(clips.by_clip()[rank :: distributed.world_size()]))
        kept += share[: limit if isinstance(limit, int) else int(limit * len(share))]
    return clips.select(clips.chunks[index] for index in sorted(kept))
