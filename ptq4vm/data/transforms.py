"""Clip augmentation with kornia, identical for all frames of a clip."""

from typing import Any

import torch
from kornia import augmentation
from torch import Tensor, nn
from torch.nn import functional
from torch.utils._pytree import tree_map_only

from ptq4vm.data.sources import Layers
from ptq4vm.types import MattingClip


class ClipAugmentation:
    """Random flip, shift, rotation, scaling and color jitter, identical for all frames of a clip.

    All parameters are drawn from the given seed; the global random state is unchanged. A separate
    background is augmented more strongly. It may be enlarged, to get many backgrounds from few, and
    blurred, like behind a person in focus.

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
        # Reflection padding of picture and alpha: zeros would cut off a person at the edge.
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

    def layers(self, layers: Layers, seed: int) -> Layers:
        """Augment foreground and background independently; alpha follows the foreground.

        Flow is dropped.
        """
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            person = _apply(self._geometry, torch.cat([layers.fgr, layers.pha], dim=1))
            fgr = _apply(self._color, person[:, :3])
            bgr = _apply(self._background, layers.bgr)
        return Layers(fgr, person[:, 3:].contiguous(), bgr)

    def clip(self, clip: MattingClip, seed: int) -> MattingClip:
        """Augment a composite together with its alpha and foreground, if known; flow is dropped."""
        layers = [layer for layer in (clip.src, clip.fgr, clip.pha) if layer is not None]
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            moved = _apply(self._geometry, torch.cat(layers, dim=1))
            if clip.fgr is None:
                src = _apply(self._color, moved[:, :3])
                fgr = None
            else:
                # Concatenated along time, composite and foreground get the same color jitter.
                colors = torch.cat([moved[:, :3], moved[:, 3:6]])
                src, fgr = _apply(self._color, colors).split(len(clip.src))
        pha = None if clip.pha is None else moved[:, -1:].contiguous()
        return clip._replace(src=src, fgr=fgr, pha=pha, flow=None)


def _for_clips(*steps: nn.Module) -> augmentation.VideoSequential:
    return augmentation.VideoSequential(*steps, data_format="BTCHW", same_on_frame=True)


def _apply(sequential: augmentation.VideoSequential, frames: Tensor) -> Tensor:
    return sequential(frames[None].contiguous())[0].clamp(0, 1)


def cut_or_shrink(clip: MattingClip, size: tuple[int, int], seed: int) -> MattingClip:
    """Crop or downscale a clip to a size, with equal probability.

    Args:
        clip: Frames at least as large as ``size``. Flow is dropped if they are larger.
        size: Height and width.
        seed: Seed of the choice and of the crop's position, the same in all frames.
    """
    height, width = clip.src.shape[-2:]
    if (height, width) == size:
        return clip
    generator = torch.Generator().manual_seed(seed)
    choice, y, x = torch.rand(3, generator=generator).tolist()
    top = round(y * (height - size[0]))
    left = round(x * (width - size[1]))

    def fit(layer: Tensor) -> Tensor:
        if choice < 0.5:
            return functional.interpolate(layer, size, mode="bilinear", antialias=True)
        return layer[..., top : top + size[0], left : left + size[1]]

    return tree_map_only(Tensor, fit, clip._replace(flow=None))  # type: ignore[no-any-return]
