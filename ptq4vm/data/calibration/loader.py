"""Resumable sampler and DataLoader for calibration sequences."""

from collections.abc import Iterator, Sequence
from itertools import islice

import torch
from torch import Generator, Tensor
from torch.utils._pytree import tree_map
from torch.utils.data import DataLoader, RandomSampler
from torch.utils.data.distributed import DistributedSampler

from ptq4vm.data.calibration.dataset import CalibrationSet, StoredSequences
from ptq4vm.data.workers import choose_workers, worker_options
from ptq4vm.types import CalibrationClip
from ptq4vm.utils.seeds import derive_seed


# Lightning doesn't replace a DistributedSampler.
class ShuffledPasses(DistributedSampler[int]):
    """Sampler of shuffled passes through a set, determined by seed and epoch.

    Args:
        items: Dataset indices.
        count: Samples per epoch and rank. An epoch may span several passes, or only part of one.
        seed: Seed of the order.
        rank: Rank of this process.
        ranks: Number of processes that take the samples of one order in turns.
    """

    def __init__(
        self, items: Sequence[int], count: int, seed: int, rank: int = 0, ranks: int = 1
    ) -> None:
        super().__init__(items, num_replicas=ranks, rank=rank, seed=seed)  # type: ignore[arg-type]
        self.items = items
        self.count = count
        self._done = (0, 0)

    def skip_to(self, epoch: int, batches: int, batch_size: int) -> None:
        """Resume at an epoch, skipping the batches consumed before the interruption.

        The epoch is set here because Lightning sets it only after the DataLoader workers have
        started to prefetch.
        """
        self.epoch = epoch
        self._done = (epoch, batches * batch_size)

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[int]:
        generator = Generator().manual_seed(derive_seed(self.seed, self.epoch))
        unfinished, done = self._done
        skipped = done if self.epoch == unfinished else 0
        self.epoch += 1  # Let epochs differ without set_epoch.
        ranks = self.num_replicas
        order = RandomSampler(self.items, num_samples=self.count * ranks, generator=generator)
        for position in islice(order, skipped * ranks + self.rank, None, ranks):
            yield self.items[position]


def collate_calibration(clips: list[CalibrationClip]) -> CalibrationClip:
    """Stack sequences into a batch, (B, T, C, H, W). A field is None if any sequence lacks it."""

    def stack(*parts: Tensor | None) -> Tensor | None:
        tensors = [part for part in parts if part is not None]
        return torch.stack(tensors) if len(tensors) == len(parts) else None

    return tree_map(stack, *clips)  # type: ignore[no-any-return]


def clip_loader(
    sequences: CalibrationSet,
    sampler: ShuffledPasses,
    batch_size: int,
    num_workers: int | None,
    device: torch.device | None,
) -> DataLoader[CalibrationClip]:
    """Return a loader of batches of clips, (B, T, C, H, W).

    Args:
        sequences: Calibration set.
        sampler: Order of the sequences.
        batch_size: Sequences per batch.
        num_workers: As for :func:`choose_workers`.
        device: Device of the trainer. If given, batches keep their compact storage dtypes, to be
            converted on the device. If None, batches are float32.
    """
    on_gpu = device is not None and device.type == "cuda"
    if device is not None:
        sequences = StoredSequences(sequences.folder, len(sequences), sequences.files)
    workers = worker_options(
        choose_workers(num_workers, on_gpu),
        lambda: [sequences[sampler.items[0]]] * batch_size,
        is_pinned=on_gpu,
    )
    return DataLoader(
        sequences,
        batch_size=batch_size,
        sampler=sampler,
        collate_fn=collate_calibration,
        persistent_workers=workers["num_workers"] > 0,
        pin_memory=on_gpu,
        **workers,
    )
