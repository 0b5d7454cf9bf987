"""Conversions between frames of 8-bit levels and tensors in [0, 1]."""

import numpy as np
import torch
from torch import Tensor

from ptq4vm.video.frames import Frame


def from_levels(levels: Tensor, dtype: torch.dtype) -> Tensor:
    """Convert (H, W, C) uint8 to (C, H, W) in [0, 1], on its device."""
    return levels.permute(2, 0, 1).to(dtype) / 255


def to_levels(picture: Tensor) -> Tensor:
    """Convert (C, H, W) in [0, 1] to rounded uint8 (H, W, C), on its device."""
    levels = picture.float().mul(255).round_().clamp_(0, 255).to(torch.uint8)
    return levels.permute(1, 2, 0).contiguous()


def to_tensor(
    frame: Frame, device: torch.device | str, dtype: torch.dtype = torch.float32
) -> Tensor:
    """Convert (H, W, C) uint8 to (C, H, W) in [0, 1]."""
    return from_levels(torch.from_numpy(np.ascontiguousarray(frame)).to(device), dtype)


def to_frame(picture: Tensor) -> Frame:
    """Convert (1, 3 or 4, H, W) in [0, 1] to rounded uint8 (H, W) or (H, W, 3 or 4)."""
    frame = to_levels(picture).numpy(force=True)
    return frame[..., 0] if len(picture) == 1 else frame
