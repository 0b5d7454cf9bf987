"""Converts batches of a custom DataLoader to calibration or evaluation clips."""

import math
from collections.abc import Sized
from typing import Any

import lightning.pytorch as L
import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from ptq4vm.errors import PTQ4VMError
from ptq4vm.models.base import MattingModel
from ptq4vm.types import CalibrationClip, FlowEstimator, MattingClip, Teacher

_OVERSHOOT = 0.25
"""Tolerance beyond [0, 1] for resizing overshoot. Normalized or 0-255 frames far exceed it."""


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


def scored_clips(batch: Any, teacher: MattingModel) -> list[MattingClip]:
    """Split a tensor batch into clips; a chunk of an evaluation clip is passed through."""
    if hasattr(batch, "src"):
        return [batch]
    clips = checked_frames(batch, channels=3 if teacher.mask is None else 4).split(1)
    masks = [None if teacher.mask is None else clip[:, :, 3:] for clip in clips]
    return [MattingClip(clip[:, :, :3], mask=mask) for clip, mask in zip(clips, masks, strict=True)]


@torch.no_grad()
def read_loader(trainer: L.Trainer, teacher: Teacher) -> tuple[list[CalibrationClip], int]:
    """Return this rank's clips of the trainer's DataLoader, on the CPU, and the size of a batch.

    Raises:
        PTQ4VMError: The loader has no length, or its clips differ in shape.
    """
    _ = trainer.estimated_stepping_batches  # sets the loader up, with a sampler for each rank
    loader = trainer.train_dataloader
    if not isinstance(loader, Sized) or not 0 < trainer.num_training_batches < math.inf:
        raise PTQ4VMError("BIQ reads all clips first, so it needs one DataLoader with a length.")
    clips: list[CalibrationClip] = []
    batch_size = 1
    for batch in loader:  # type: ignore[attr-defined]
        frames = checked_frames(batch, channels=3 if teacher.mask is None else 4)
        batch_size = max(batch_size, len(frames))
        for src in frames:
            if clips and src.shape != clips[0].src.shape:
                raise PTQ4VMError(
                    f"BIQ needs clips of one shape, got {tuple(clips[0].src.shape)} and "
                    f"{tuple(src.shape)}. Crop or resize them."
                )
            clip = with_targets(src[None].to(trainer.strategy.root_device), teacher, flow=None)
            unused = torch.zeros(1, 0)  # BIQ needs neither the flow nor the later states
            clip = clip._replace(teacher_state=(), flow=unused, visible=unused)
            clips.append(tree_map_only(Tensor, lambda part: part[0].cpu(), clip))
    return clips, batch_size


def with_targets(batch: Any, teacher: Teacher, flow: FlowEstimator | None) -> CalibrationClip:
    """Return frames together with the float network's mattes and the optical flow.

    Args:
        batch: clips, (B, T, 3, H, W) in [0, 1], optionally in a one-element list as from a
            ``TensorDataset``.
        teacher: the float network, which begins each clip with an empty state.
        flow: flow estimator; None for a flow of 0.

    Raises:
        PTQ4VMError: The batch has the wrong type, shape, dtype or value range.
    """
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
