"""Data augmentation of whole batches on their device, for global calibration and retraining.

Block reconstruction has fitted the network to the calibration clips, so these clips hide the errors
it makes in other scenes. Augmented clips reveal those errors. The augmentations stay close to real
footage, because synthetic clothes and backgrounds teach the network to drop hands.
"""

from collections.abc import Sequence
from functools import cached_property
from random import Random

import torch
from torch import Tensor
from torch.nn import functional

from ptq4vm.models.devices import send
from ptq4vm.utils.seeds import seeded_generator

ZOOM, _GAMMA = 1.3, 1.4
"""Default of the maximum zoom factor, and maximum gamma."""
_SATURATION, _BRIGHTNESS, _TINT = (0.5, 1.5), (0.7, 1.25), (0.85, 1.15)
"""Ranges of the color jitter factors."""
_NOISE = 0.008
"""Maximum standard deviation of the noise."""
_DIMMED, _SENSOR_NOISE = (0.4, 1.0), 0.065
"""In poor light: the range of the remaining brightness, and the maximum noise."""


class Views:
    """A random framing and light for each clip of a batch. Each depends on its seed alone.

    Args:
        seeds: one seed for each clip.
        like: the frames, (B, T, C, H, W).
        zoom: maximum zoom factor.
        poor_light: probability that a clip is dimmed, and gets the noise of a webcam.
    """

    def __init__(
        self, seeds: Sequence[int], like: Tensor, zoom: float = ZOOM, poor_light: float = 0.0
    ) -> None:
        self._seeds, self._like = seeds, like
        drawn = [_draw_view(Random(seed), zoom, poor_light) for seed in seeds]
        values = send(torch.tensor(drawn), like.device)[:, None, :, None, None]
        parts = values.split([2, 2, 1, 1, 3, 1, 1], dim=2)
        self._extent, self._center = parts[:2]
        self._saturation, self._gamma, self._gains, self._dimmed, self._sigma = parts[2:]

    def frames(self, src: Tensor) -> Tensor:
        """Return frames in the new framing and light."""
        return self.light(self.move(src))

    def move(self, maps: Tensor) -> Tensor:
        """Zoom, shift and mirror maps of the frames' size, (B, T, C, H, W)."""
        if maps.shape[1] == 0:  # the flow of a single frame
            return maps
        moved = functional.grid_sample(
            maps.flatten(1, 2), self._grid, padding_mode="border", align_corners=False
        )
        return moved.view(maps.shape)

    def move_flow(self, flow: Tensor) -> Tensor:
        """Return the optical flow of the moved frames, (B, T - 1, 2, H, W)."""
        return self.move(flow) / self._extent

    def light(self, frames: Tensor) -> Tensor:
        """Jitter the colors of frames and add noise; a mask passes through."""
        colors, mask = frames[:, :, :3], frames[:, :, 3:]
        saturated = colors.mean(2, keepdim=True).lerp(colors, self._saturation).clamp_(0, 1)
        lit = saturated.pow_(self._gamma).mul_(self._gains).clamp_(0, 1)
        return torch.cat([torch.addcmul(self._noise, lit, self._dimmed).clamp_(0, 1), mask], 2)

    @cached_property
    def _grid(self) -> Tensor:
        """The source of each pixel in [-1, 1], (B, H, W, 2)."""
        height, width = self._like.shape[-2:]
        x, y = (
            torch.linspace(1 / side - 1, 1 - 1 / side, side, device=self._like.device)
            for side in (width, height)
        )
        places = torch.stack(torch.meshgrid(x, y, indexing="xy"), -1)
        return torch.addcmul(self._center.view(-1, 1, 1, 2), places, self._extent.view(-1, 1, 1, 2))

    @cached_property
    def _noise(self) -> Tensor:
        noise = self._like.new_empty(self._like[:, :, :3].shape)
        for of_clip, seed in zip(noise, self._seeds, strict=True):
            of_clip.normal_(generator=seeded_generator(seed, noise.device))
        return noise.mul_(self._sigma)


def _draw_view(random: Random, zoom: float, poor_light: float) -> list[float]:
    """Return the numbers of one clip's view, in the order in which :class:`Views` splits them."""
    extent = zoom ** -random.random()
    mirror = random.choice((-1, 1))
    # People are near the middle.
    center = [random.uniform(-0.5, 0.5) * (1 - extent), random.uniform(-1, 1) * (1 - extent)]
    saturation, gamma = random.uniform(*_SATURATION), _GAMMA ** random.uniform(-1, 1)
    brightness = random.uniform(*_BRIGHTNESS)
    gains = [brightness * random.uniform(*_TINT) for _ in "rgb"]
    dimmed, sigma = 1.0, random.uniform(0, _NOISE)
    if random.random() < poor_light:
        dimmed, sigma = random.uniform(*_DIMMED), random.uniform(0, _SENSOR_NOISE)
    return [mirror * extent, extent, *center, saturation, gamma, *gains, dimmed, sigma]
