"""The clips that a phase learns from: those of the datamodule, or batches of a user's DataLoader.

A phase that caches activations reads all clips before its first step. They pass through the batch
transfer hooks, as Lightning's own batches do. The training loop then gets only the indices of
cached clips, which skip these hooks.
"""

import hashlib
import math
from collections.abc import Iterable, Iterator, Sequence, Sized
from operator import itemgetter
from typing import Any, cast

import lightning.pytorch as L
import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only
from torch.utils.data import DataLoader

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.data.calibration.loader import ShuffledPasses, collate_calibration
from ptq4vm.errors import PTQ4VMError
from ptq4vm.models.base import frame_channels
from ptq4vm.types import CalibrationClip, FlowEstimator, MattingClip, MattingOutput, Teacher
from ptq4vm.utils import distributed
from ptq4vm.utils.seeds import seeded

NO_BATCH = "Check the DataLoader's `drop_last` and length, and the Trainer's limits."
"""Advice for a fit that has no training batch."""
_OVERSHOOT = 0.25
"""Tolerance beyond [0, 1] for resizing overshoot. Normalized or 0-255 frames far exceed it."""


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
                    (clip,) = unbatch(_transfer(self._trainer, collate_calibration([clip])))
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
        clips += unbatch(batch._replace(teacher_state=(), flow=unused, visible=unused))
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
            yield from unbatch(batch)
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


def unbatch(batch: CalibrationClip) -> list[CalibrationClip]:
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


def describe_batch(trainer: L.Trainer, data: VideoMattingDataModule | None) -> str:
    """Return a log line that shows the total batch of a fit with several processes."""
    processes = trainer.world_size
    if data is not None and type(data).train_dataloader is VideoMattingDataModule.train_dataloader:
        return data.describe_batch(processes)
    size = getattr(trainer.train_dataloader, "batch_size", None)
    total = f"{processes} batches" if size is None else size * processes
    return f"batch       {total} per step: each of {processes} processes loads its own batch"


def checked_frames(batch: Any, channels: int) -> Tensor:
    """Return the clips of a batch, (B, T, C, H, W) in [0, 1].

    Raises:
        PTQ4VMError: The batch has the wrong type, shape, dtype or value range.
    """
    src = batch[0] if isinstance(batch, list | tuple) and len(batch) == 1 else batch
    if not isinstance(src, Tensor):
        raise PTQ4VMError(f"Expected batches of one tensor of clips, got a {type(src).__name__}.")
    if src.dim() == 4:
        raise PTQ4VMError(
            f"The batch {tuple(src.shape)} has no time dimension. Give clips of shape "
            f"(B, T, {channels}, H, W); for single frames, add one with frames[:, None]."
        )
    if src.dim() != 5 or src.shape[2] != channels or src.dtype != torch.float32:
        raise PTQ4VMError(
            f"Expected clips of shape (B, T, {channels}, H, W) in float32, got {tuple(src.shape)} "
            f"in {src.dtype}."
        )
    if not -_OVERSHOOT <= src.min() <= src.max() <= 1 + _OVERSHOOT:
        raise PTQ4VMError(f"Expected frames in [0, 1], got {src.min():g} to {src.max():g}.")
    return src.clamp(0, 1)


def split_clips(batch: Any, network: Any) -> list[MattingClip]:
    """Split a tensor batch into clips; a chunk of an evaluation clip is passed through."""
    if hasattr(batch, "src"):
        return [batch] if batch.src.shape[1] > 0 else []  # a rank without a clip gets no frames
    has_mask = getattr(network, "mask", None) is not None
    clips = checked_frames(batch, channels=4 if has_mask else 3).split(1)
    return [
        MattingClip(clip[:, :, :3], mask=clip[:, :, 3:] if has_mask else None) for clip in clips
    ]


def join_outputs(outputs: Sequence[MattingOutput]) -> MattingOutput | None:
    """Undo :func:`split_clips` for the mattes of the clips; None if there are none."""
    if len(outputs) <= 1:
        return outputs[0] if outputs else None
    return tree_map(lambda *parts: None if parts[0] is None else torch.cat(parts), *outputs)  # type: ignore[no-any-return]


def with_targets(batch: Any, teacher: Teacher, flow: FlowEstimator | None) -> CalibrationClip:
    """Return frames together with the float network's mattes and the optical flow.

    Args:
        batch: clips, (B, T, 3, H, W) in [0, 1], optionally in a one-element list as from a
            ``TensorDataset``. A :class:`~ptq4vm.types.CalibrationClip` is returned as it is.
        teacher: the float network, which begins each clip with an empty state.
        flow: flow estimator; None for a flow of 0.

    Raises:
        PTQ4VMError: The batch has the wrong type, shape, dtype or value range.
    """
    if isinstance(batch, CalibrationClip):
        return batch
    src = checked_frames(batch, channels=3 if teacher.mask is None else 4)
    output = teacher.forward(src, None)
    count, time, _, height, width = src.shape
    flows = src.new_zeros(count, time - 1, 2, height, width)
    visible = src.new_zeros(count, time - 1, 1, height, width)
    if time > 1 and flow is not None:
        for number, clip in enumerate(src):
            flows[number], visible[number] = flow.forward(clip[:, :3])
    return CalibrationClip(
        index=torch.arange(count),
        src=src,
        pha=output.pha,
        fgr=None,
        teacher_pha=output.pha,
        teacher_state=output.state,
        flow=flows,
        visible=visible,
        first_state=tuple(torch.zeros_like(states[:, 0]) for states in output.state),
    )


def has_custom_transfer(data: VideoMattingDataModule, phase: L.LightningModule) -> bool:
    """Return whether a subclass overrides a hook through which Lightning passes each batch."""
    hooks = ("on_before_batch_transfer", "transfer_batch_to_device", "on_after_batch_transfer")
    pairs = ((type(data), VideoMattingDataModule), (type(phase), L.LightningModule))
    return any(getattr(kind, hook) != getattr(base, hook) for kind, base in pairs for hook in hooks)


def scored_batches(trainer: L.Trainer, stage: str, takes_mask: bool) -> int | float:
    """Return the Trainer's limit on the batches of a stage that need the float model's mattes."""
    if stage == "predict":  # prediction needs only the masks
        return trainer.limit_predict_batches if takes_mask else 0
    return trainer.limit_test_batches if stage == "test" else trainer.limit_val_batches
