"""Batches of a user's DataLoader: their size, and their conversion to clips with targets."""

from collections.abc import Sequence
from typing import Any

import lightning.pytorch as L
import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.errors import PTQ4VMError
from ptq4vm.types import CalibrationClip, FlowEstimator, MattingClip, MattingOutput, Teacher

_OVERSHOOT = 0.25
"""Tolerance beyond [0, 1] for resizing overshoot. Normalized or 0-255 frames far exceed it."""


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
