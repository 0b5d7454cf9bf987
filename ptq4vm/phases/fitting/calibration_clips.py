"""Reads the calibration clips for a phase that caches their activations before its first step.

The clips pass through the batch transfer hooks, as Lightning's own batches do. The training loop
then gets only the indices of cached clips, which skip these hooks.
"""

import hashlib
import math
from collections.abc import Iterable, Iterator, Sized
from operator import itemgetter
from typing import Any, cast

import lightning.pytorch as L
import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.data import DataLoader

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.data.calibration.loader import ShuffledPasses, collate_calibration
from ptq4vm.errors import PTQ4VMError
from ptq4vm.models.base import frame_channels
from ptq4vm.phases.fitting.batches import checked_frames, with_targets
from ptq4vm.phases.fitting.seeds import seeded
from ptq4vm.types import CalibrationClip, Teacher
from ptq4vm.utils import distributed

NO_BATCH = "Check the DataLoader's `drop_last` and length, and the Trainer's limits."
"""Advice for a fit that has no training batch."""


def is_indices(batch: object) -> bool:
    """Return whether a batch or a dataset has indices of cached clips, instead of clips."""
    return isinstance(batch, Tensor) and batch.dim() == 1 and batch.dtype == torch.int64


def train_dataset(trainer: L.Trainer) -> object:
    """Return the dataset of the training loop; None if its loader has none."""
    trainer.fit_loop.setup_data()
    return getattr(trainer.train_dataloader, "dataset", None)


class CalibrationShard:
    """This rank's clips of the datamodule's calibration set, read from disk at each iteration.

    Args:
        trainer: the running trainer.
        data: its datamodule.
        has_hooks: True if the user has overridden a batch transfer hook.
    """

    def __init__(self, trainer: L.Trainer, data: VideoMattingDataModule, has_hooks: bool) -> None:
        self._trainer, self._has_hooks = trainer, has_hooks
        self._clips = data.calibration_set
        self._indices = distributed.shard(range(len(self._clips)))

    def __len__(self) -> int:
        return len(self._indices)

    def __iter__(self) -> Iterator[CalibrationClip]:
        for index in self._indices:
            clip = self._clips[index]
            if self._has_hooks:
                with seeded(index):  # a random hook must give the same clip at each reading
                    (clip,) = _unbatch(_transfer(self._trainer, collate_calibration([clip])))
            yield clip


@torch.no_grad()
def read_loader(
    trainer: L.Trainer, teacher: Teacher, seed: int, resume_position: tuple[int, int]
) -> tuple[list[CalibrationClip], int]:
    """Read one epoch of the user's DataLoader, and give the training loop indices instead.

    Args:
        trainer: the running trainer.
        teacher: the float network.
        seed: seed for the order of the indices.
        resume_position: epoch and batch at which the indices begin.

    Returns:
        This rank's clips, on the CPU, and the size of a batch.

    Raises:
        PTQ4VMError: The loader is empty or may be endless, or its clips differ in shape.
    """
    clips: list[CalibrationClip] = []
    sizes = []
    for batch in _batches_of_epoch(trainer):
        batch = with_targets(_transfer(trainer, batch), teacher, flow=None)
        if clips and batch.src.shape[1:] != clips[0].src.shape:
            raise PTQ4VMError(
                f"BIQ needs clips of one shape, got {tuple(clips[0].src.shape)} and "
                f"{tuple(batch.src.shape[1:])}. Crop or resize them."
            )
        sizes.append(len(batch.src))
        # BIQ needs neither the flow nor the later states.
        unused = torch.zeros(len(batch.src), 0)
        clips += _unbatch(batch._replace(teacher_state=(), flow=unused, visible=unused))
    if not clips:
        raise PTQ4VMError(f"The fit has no training batch. {NO_BATCH}")

    # Lightning applies a fractional limit to the new loader too, so that needs the full length.
    is_fraction = isinstance(trainer.limit_train_batches, float)
    batches = len(trainer.train_dataloader) if is_fraction else len(sizes)  # type: ignore[arg-type]
    batch_size = max(sizes)
    # The indices count the clips of all ranks, which take turns.
    indices = torch.arange(len(clips)) * distributed.world_size()
    sampler = ShuffledPasses(range(len(clips)), batches * batch_size, seed)
    sampler.skip_to(*resume_position, batch_size)
    # Lightning has no public way to replace the loader of a running fit.
    loop = trainer.fit_loop
    loop._data_source.instance = DataLoader(indices, batch_size, sampler=sampler)  # type: ignore[arg-type]
    loop._combined_loader = None
    return clips, batch_size


def loader_clips(trainer: L.Trainer) -> Iterator[CalibrationClip | Tensor]:
    """Yield the clips of the user's DataLoader, outside of the training loop."""
    channels = frame_channels(trainer.lightning_module.network)  # type: ignore[arg-type]
    for loaded in cast(Iterable[Any], trainer.train_dataloader):
        batch = _transfer(trainer, loaded)
        if isinstance(batch, CalibrationClip):
            yield from _unbatch(batch)
        else:
            yield from checked_frames(batch, channels)


def _batches_of_epoch(trainer: L.Trainer) -> Iterator[Any]:
    """Yield the batches that the training loop would fetch in an epoch."""
    trainer.fit_loop.setup_data()
    fetcher = trainer.fit_loop._data_fetcher
    if fetcher is None:  # limit_train_batches is 0
        return
    if trainer.num_training_batches == math.inf:
        raise PTQ4VMError(
            "BIQ reads all clips first, and the DataLoader has no length. Give the Trainer a "
            "number of batches as limit_train_batches."
        )
    while not fetcher.done and (fetched := next(fetcher, None)) is not None:
        yield fetched[0]
    fetcher.teardown()  # ends the loader's workers
    trainer.fit_loop._data_fetcher = None


def _transfer(trainer: L.Trainer, batch: Any) -> Any:
    """Run the three batch transfer hooks, as Lightning's training loop does."""
    batch = trainer.lightning_module._on_before_batch_transfer(batch)
    return trainer.strategy.batch_to_device(batch)


def _unbatch(batch: CalibrationClip) -> list[CalibrationClip]:
    """Return the clips of a batch, on the CPU."""
    batch = tree_map_only(Tensor, Tensor.cpu, batch)
    return [tree_map_only(Tensor, itemgetter(number), batch) for number in range(len(batch.src))]


def digest_tensors(tensors: Iterable[Tensor]) -> str:
    """Return a digest of the values of these tensors."""
    digest = hashlib.sha256()
    for tensor in tensors:
        values = tensor.detach().cpu().flatten().contiguous()
        digest.update(values.view(torch.uint8).numpy().data)
    return digest.hexdigest()[:16]


def digest_dataset(dataset: Any) -> str:
    """Identify a dataset without reading it: by its tensors if it is made of them, else by size."""
    leaves = tree_leaves(getattr(dataset, "tensors", dataset))
    if all(isinstance(leaf, Tensor) for leaf in leaves):
        return digest_tensors(leaves)
    return str(len(dataset)) if isinstance(dataset, Sized) else ""
