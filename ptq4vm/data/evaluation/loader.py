"""The loader of evaluation chunks, which gives whole clips to each rank."""

from itertools import chain

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only
from torch.utils.data import DataLoader, Dataset, Subset
from torch.utils.data.distributed import DistributedSampler

from ptq4vm.data.workers import worker_options
from ptq4vm.types import MattingClip
from ptq4vm.utils import distributed


class NoFrames(Dataset[MattingClip]):
    """One chunk without frames, for ranks without clips in a distributed evaluation."""

    def __len__(self) -> int:
        return 1

    def __getitem__(self, index: int) -> MattingClip:
        """Return an empty clip, (0, 3, 1, 1)."""
        return MattingClip(torch.zeros(0, 3, 1, 1))


def collate_chunk(chunks: list[MattingClip]) -> MattingClip:
    """Add a batch dimension to one chunk: (1, T, C, H, W); name and start are unchanged.

    Raises:
        ValueError: There is more than one chunk. Chunks differ in length and recurrent state.
    """
    if len(chunks) != 1:
        raise ValueError(f"Expected a batch size of 1 in evaluation, got {len(chunks)} chunks.")
    return tree_map_only(Tensor, lambda part: part[None], chunks[0])  # type: ignore[no-any-return]


def evaluation_loader(
    clips: Dataset[MattingClip], by_clip: list[list[int]], num_workers: int
) -> DataLoader[MattingClip]:
    """Return a loader for this rank's shard. A clip is never split across ranks.

    ``by_clip`` lists the chunk indices of each clip.
    """
    shard = list(chain.from_iterable(distributed.shard(by_clip)))
    chunks: Dataset[MattingClip] = Subset(clips, shard) if shard else NoFrames()
    # Lightning would replace any other sampler, and split clips across ranks.
    sampler = DistributedSampler[int](chunks, num_replicas=1, rank=0, shuffle=False)
    options = worker_options(num_workers, lambda: chunks[0])
    return DataLoader(chunks, sampler=sampler, collate_fn=collate_chunk, **options)
