"""Person masks, for models that take a mask in addition to the frame."""

from typing import Any

import torch
from torch import Tensor

from ptq4vm.errors import PTQ4VMError
from ptq4vm.types import MattingClip


def add_mask(src: Tensor, alpha: Tensor, use: str, start: int = 0) -> Tensor:
    """Append a binary mask, ``alpha > 0.5``, to the frames as a fourth channel.

    Args:
        src: Frames, (..., T, 3, H, W).
        alpha: Alpha of the frames, (..., T, 1, H, W).
        use: ``first`` or ``each``, see :func:`ptq4vm.models.from_module`.
        start: Index of the first frame within its clip. With ``first``, all masks after frame 0 are
            empty.
    """
    mask = (alpha > 0.5).to(src)
    if use == "first":
        numbers = torch.arange(start, start + src.shape[-4], device=src.device)
        mask = mask * (numbers == 0).view(-1, 1, 1, 1)
    return torch.cat([src, mask], -3)


def frames_for(network: Any, clip: MattingClip) -> Tensor:
    """Return the model input for an evaluation clip: its frames, plus a mask if required.

    The mask is made from the true alpha, or from ``clip.mask``.

    Args:
        network: Network or :class:`~ptq4vm.types.Teacher`.
        clip: Successive frames, (T, C, H, W) or batched.

    Raises:
        PTQ4VMError: The network takes a mask, and the clip has no alpha to make it from.
    """
    use = getattr(network, "mask", None)
    if use is None:
        return clip.src
    alpha = clip.pha if clip.mask is None else clip.mask
    start = int(clip.start)
    if alpha is not None:
        masked_frames = int(start == 0) if use == "first" else alpha.shape[-4]
        if alpha.narrow(-4, 0, masked_frames).isfinite().all():  # unannotated frames are NaN
            return add_mask(clip.src, alpha, use, start)
    frames = "the first frame" if use == "first" else "each frame"
    raise PTQ4VMError(
        f"The model takes a mask of {frames}, and {clip.name} has no alpha to make it from. "
        "Use clips with alpha: <set>/<clip>/{com,pha}/<frame>."
    )


def with_dummy_mask(network: Any, src: Tensor) -> Tensor:
    """Return the model input for checks where any mask will do. The mask marks bright pixels."""
    return frames_for(network, MattingClip(src, mask=src[:, :1]))
