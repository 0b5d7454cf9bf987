"""Data augmentation of calibration clips, for global calibration and retraining.

Block reconstruction has fitted the network to the calibration clips, so these clips hide the errors
it makes in other scenes. Augmented clips reveal those errors. The augmentations stay close to real
footage, because synthetic clothes and backgrounds teach the network to drop hands.
"""

from collections.abc import Callable, Mapping
from random import Random

import torch
from torch import Generator, Tensor
from torch.nn import functional

from ptq4vm.data.masks import add_mask
from ptq4vm.graph import run_blocks
from ptq4vm.models.base import MattingModel
from ptq4vm.models.devices import send
from ptq4vm.types import CalibrationClip

_ZOOM, _GAMMA = 1.3, 1.4
"""Maximum zoom factor and maximum gamma."""
_SATURATION, _BRIGHTNESS, _TINT = (0.5, 1.5), (0.7, 1.25), (0.85, 1.15)
"""Ranges of the color jitter factors."""
_NOISE = 0.008
"""Maximum standard deviation of the noise."""


class VariedClip(CalibrationClip):
    """Augmented clips with all teacher block outputs, which saves the loss a second pass."""

    teacher_values: Mapping[str, Tensor] | None = None
    """Block outputs by name, (B, T, C, h, w). None in a modified copy, where they may be stale."""


def augment_clips(clips: CalibrationClip, teacher: MattingModel, random: Random) -> CalibrationClip:
    """Augment clips, (B, T, C, H, W), with a slight zoom, a random flip and color jitter.

    True alpha and optical flow are transformed with the frames, and the first state is emptied.
    The teacher's outputs are stale until :func:`with_teacher_outputs` replaces them.
    """
    camera, light = _RandomCropFlip(clips.src, random), _sample_color_jitter(clips.src, random)
    src, pha = light(camera.move(clips.src)), camera.move(clips.pha)
    if teacher.mask == "first":  # the state that held the mask is emptied below
        src = add_mask(src[:, :, :3], pha, "first")
    return clips._replace(
        src=src,
        pha=pha,
        fgr=None if clips.fgr is None else light(camera.move(clips.fgr)),
        flow=camera.move_flow(clips.flow),
        visible=camera.move(clips.visible),
        first_state=tuple(torch.zeros_like(state) for state in clips.first_state),
    )


@torch.no_grad()
def with_teacher_outputs(clips: CalibrationClip, teacher: MattingModel) -> VariedClip:
    """Run the teacher on the clips, and return them with its outputs."""
    values, states = run_blocks(teacher.blocks(), {"src": clips.src}, clips.first_state)
    matted = clips._replace(teacher_pha=values["pha"].clamp(0, 1), teacher_state=states)
    varied = VariedClip(*matted)
    varied.teacher_values = values
    return varied


def vary_frames(src: Tensor, random: Random) -> Tensor:
    """Apply the augmentations of :func:`augment_clips` to frames, (B, T, C, H, W)."""
    camera, light = _RandomCropFlip(src, random), _sample_color_jitter(src, random)
    return light(camera.move(src))


class _RandomCropFlip:
    """Random resized crop with a random horizontal flip."""

    def __init__(self, src: Tensor, random: Random) -> None:
        height, width = src.shape[-2:]
        zoom = _ZOOM ** random.random()
        self.rows, self.columns = round(height / zoom), round(width / zoom)
        self.top = random.randint(0, height - self.rows)
        # People are near the middle.
        self.left = round(random.uniform(0.25, 0.75) * (width - self.columns))
        self.is_mirrored = random.random() < 0.5

    def move(self, maps: Tensor) -> Tensor:
        part = maps.flatten(0, 1).narrow(2, self.top, self.rows).narrow(3, self.left, self.columns)
        moved = functional.interpolate(part, maps.shape[-2:], mode="bilinear").reshape(maps.shape)
        return moved.flip(-1) if self.is_mirrored else moved

    def move_flow(self, flow: Tensor) -> Tensor:
        height, width = flow.shape[-2:]
        flow = self.move(flow)
        flow[:, :, 0] *= -width / self.columns if self.is_mirrored else width / self.columns
        flow[:, :, 1] *= height / self.rows
        return flow


def _sample_color_jitter(src: Tensor, random: Random) -> Callable[[Tensor], Tensor]:
    """Sample a color jitter with noise for frames shaped like ``src``; masks pass through."""
    saturation = random.uniform(*_SATURATION)
    gamma = _GAMMA ** random.uniform(-1, 1)
    tint = torch.tensor([random.uniform(*_TINT) for _ in "rgb"]).view(3, 1, 1)
    gains = send(random.uniform(*_BRIGHTNESS) * tint, src.device)
    generator = Generator().manual_seed(random.getrandbits(32))
    normal = torch.randn(src[:, :, :3].shape, generator=generator)
    noise = random.uniform(0, _NOISE) * send(normal, src.device)

    def light(frames: Tensor) -> Tensor:
        colors, mask = frames[:, :, :3], frames[:, :, 3:]
        saturated = colors.mean(2, keepdim=True).lerp(colors, saturation).clamp(0, 1)
        lit = (saturated**gamma * gains).clamp(0, 1)
        return torch.cat([(lit + noise).clamp(0, 1), mask], 2)

    return light
