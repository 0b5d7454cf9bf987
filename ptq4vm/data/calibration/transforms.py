"""Clip augmentation with kornia, identical for all frames of a clip."""

from typing import Any

import torch
from kornia import augmentation
from torch import Tensor, nn
from torch.nn import functional
from torch.utils._pytree import tree_map_only

from ptq4vm.data.sources.base import Layers
from ptq4vm.types import MattingClip


class ClipAugmentation:
    """Random flip, shift, rotation, scaling and color jitter, identical for all frames of a clip.

    All parameters are sampled from the given seed; the global random state is unchanged. A separate
    background is augmented more strongly. It may be enlarged for more variety, and blurred to
    imitate a shallow depth of field.

    Args:
        scale: Range of the scale factor.
        background_scale: Range of the background's scale factor.
        degrees: Maximum rotation in degrees.
        translate: Maximum shift as a fraction of width and height.
        jitter: Maximum relative change of brightness, contrast and saturation; a tenth of it is the
            maximum change of hue.
        blur: Probability of blurring the background.
    """

    def __init__(
        self,
        scale: tuple[float, float] = (0.6, 1.4),
        background_scale: tuple[float, float] = (0.9, 2.5),
        degrees: float = 8.0,
        translate: float = 0.2,
        jitter: float = 0.3,
        blur: float = 0.3,
    ) -> None:
        flip = augmentation.RandomHorizontalFlip(p=0.5)
        # Pad image and alpha by reflection: zeros would cut off a person at the edge.
        options: dict[str, Any] = {
            "degrees": degrees,
            "translate": (translate, translate),
            "padding_mode": "reflection",
            "align_corners": False,
            "p": 1.0,
        }
        affine = augmentation.RandomAffine(scale=scale, **options)
        background_affine = augmentation.RandomAffine(scale=background_scale, **options)
        color = augmentation.ColorJitter(jitter, jitter, jitter, jitter / 10, p=1.0)
        lens = augmentation.RandomGaussianBlur((9, 9), (0.5, 3.0), p=blur)
        self._geometry = _for_clips(flip, affine)
        self._color = _for_clips(color)
        self._background = _for_clips(flip, background_affine, color, lens)
        self._background_color = _for_clips(color, lens)

    def layers(self, layers: Layers, seed: int) -> Layers:
        """Augment foreground and background independently; alpha follows the foreground."""
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            person = self._move_person(torch.cat([layers.fgr, layers.pha], dim=1))
            fgr = _apply(self._color, person[:, :3])
            bgr = self._change_background(layers.bgr)
        return Layers(fgr, person[:, 3:].contiguous(), bgr)

    def clip(self, clip: MattingClip, seed: int) -> MattingClip:
        """Augment a composite together with its alpha and foreground, if known."""
        layers = [layer for layer in (clip.src, clip.fgr, clip.pha) if layer is not None]
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            moved = self._move_camera(torch.cat(layers, dim=1))
            if clip.fgr is None:
                src = _apply(self._color, moved[:, :3])
                fgr = None
            else:
                # Concatenate along time to give composite and foreground the same color jitter.
                colors = torch.cat([moved[:, :3], moved[:, 3:6]])
                src, fgr = _apply(self._color, colors).split(len(clip.src))
        pha = None if clip.pha is None else moved[:, -1:].contiguous()
        return clip._replace(src=src, fgr=fgr, pha=pha)

    def _move_camera(self, frames: Tensor) -> Tensor:
        """Apply the geometric augmentation to full frames, (T, C, H, W)."""
        return _apply(self._geometry, frames)

    def _move_person(self, frames: Tensor) -> Tensor:
        """Apply the geometric augmentation to a cut-out person, (T, 4, H, W) with alpha last."""
        return _apply(self._geometry, frames)

    def _change_background(self, frames: Tensor) -> Tensor:
        return _apply(self._background, frames)


class CameraAugmentation(ClipAugmentation):
    """Augmentation limited to images that a real camera could have taken.

    There is no reflection padding, and the top of a frame is never cropped. Color jitter is the
    same as in the base class.
    """

    def _move_camera(self, frames: Tensor) -> Tensor:
        frames = _flip(frames)
        if _uniform(0, 1) < 0.5:  # half of the clips skip resampling and stay sharp
            return frames
        height, width = frames.shape[-2:]
        enlarged = _scale(frames, _uniform(1.0, 1.25))
        left = round(_uniform(0, enlarged.shape[-1] - width))
        return enlarged[..., :height, left : left + width]

    def _move_person(self, frames: Tensor) -> Tensor:
        frames = _flip(frames)
        height, width = frames.shape[-2:]
        covered = frames[:, -1].amax(0) > 0.5
        at_left, at_right = bool(covered[:, 0].any()), bool(covered[:, -1].any())
        # A person who is truncated by a frame edge must stay at that edge.
        is_held = covered[0].any() or (at_left and at_right) or not covered.any()
        person = _scale(frames, 1.0 if is_held else _uniform(0.65, 1.15))
        spare = width - person.shape[-1]
        if is_held or at_left:
            left = 0
        elif at_right:
            left = spare
        else:
            columns = covered.any(0).nonzero() * person.shape[-1] / width
            left = round(_uniform(-float(columns.min()), width - 1 - float(columns.max())))
        # Align a downscaled person with the bottom edge. Crop an upscaled person at the bottom.
        above = max(0, height - person.shape[-2])
        below = height - person.shape[-2] - above
        return functional.pad(person, (left, spare - left, above, below))

    def _change_background(self, frames: Tensor) -> Tensor:
        height, width = frames.shape[-2:]
        zoom = _uniform(1.0, 2.0)
        rows, columns = round(height / zoom), round(width / zoom)
        top, left = round(_uniform(0, height - rows)), round(_uniform(0, width - columns))
        part = _flip(frames[..., top : top + rows, left : left + columns])
        enlarged = functional.interpolate(part, (height, width), mode="bilinear")
        return _apply(self._background_color, enlarged)


def _uniform(low: float, high: float) -> float:
    return low + (high - low) * float(torch.rand(()))


def _flip(frames: Tensor) -> Tensor:
    return frames.flip(-1) if _uniform(0, 1) < 0.5 else frames


def _scale(frames: Tensor, factor: float) -> Tensor:
    size = [round(side * factor) for side in frames.shape[-2:]]
    return functional.interpolate(frames, size, mode="bicubic", antialias=True).clamp(0, 1)


def _for_clips(*steps: nn.Module) -> augmentation.VideoSequential:
    return augmentation.VideoSequential(*steps, data_format="BTCHW", same_on_frame=True)


def _apply(sequential: augmentation.VideoSequential, frames: Tensor) -> Tensor:
    return sequential(frames[None].contiguous())[0].clamp(0, 1)


def color_light(clip: MattingClip, fraction: float, seed: int) -> MattingClip:
    """Tint a clip with light of a random color, with probability ``fraction``."""
    drawn = torch.rand(4, 1, 1, generator=torch.Generator().manual_seed(seed))
    if drawn[0] >= fraction:
        return clip
    gains = 1.2 * drawn[1:] / drawn[1:].max()
    fgr = None if clip.fgr is None else (clip.fgr * gains).clamp(0, 1)
    return clip._replace(src=(clip.src * gains).clamp(0, 1), fgr=fgr)


def crop_or_downscale(
    clip: MattingClip, size: tuple[int, int], seed: int, keeps_heads: bool = False
) -> MattingClip:
    """Crop or downscale a clip to a size, with equal probability.

    Args:
        clip: Frames at least as large as ``size``.
        size: Height and width.
        seed: Seed of the choice and of the crop's position, the same in all frames.
        keeps_heads: Start the crop just above the highest head, instead of anywhere.
    """
    height, width = clip.src.shape[-2:]
    if (height, width) == size:
        return clip
    generator = torch.Generator().manual_seed(seed)
    choice, y, x = torch.rand(3, generator=generator).tolist()
    top = round(y * (height - size[0]))
    left = round(x * (width - size[1]))
    if keeps_heads:
        head_row, head_column = _find_head(clip)
        top = min(max(0, round(head_row - 0.3 * y * size[0])), height - size[0])
        left = min(max(0, round(head_column - (0.25 + 0.5 * x) * size[1])), width - size[1])

    def fit(layer: Tensor) -> Tensor:
        if choice < 0.5:
            return functional.interpolate(layer, size, mode="bilinear", antialias=True)
        return layer[..., top : top + size[0], left : left + size[1]]

    return tree_map_only(Tensor, fit, clip)  # type: ignore[no-any-return]


def _find_head(clip: MattingClip) -> tuple[int, int]:
    """Return (row, column) of the topmost foreground pixel, or the top center without alpha."""
    if clip.pha is not None and len(positions := (clip.pha[0, 0] > 0.5).nonzero()):
        row, column = positions[0].tolist()
        return row, column
    return 0, clip.src.shape[-1] // 2
