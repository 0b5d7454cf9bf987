"""New views of calibration clips, for the steps of global calibration.

Block reconstruction has fitted the network to the calibration clips, so these hide the errors that
it makes in other scenes. A view that it hasn't seen shows them. The views stay close to real
footage: from made-up clothes and backgrounds, the network learns to drop hands.
"""

from collections.abc import Callable
from random import Random

import torch
from torch import Generator, Tensor
from torch.nn import functional

from ptq4vm.types import CalibrationClip, Teacher

_ZOOM, _GAMMA = 1.3, 1.4
"""Largest factors."""
_SATURATION, _BRIGHTNESS, _TINT = (0.5, 1.5), (0.7, 1.25), (0.85, 1.15)
"""Ranges of factors."""
_NOISE = 0.008
"""Largest σ."""


def vary_clips(clips: CalibrationClip, teacher: Teacher, random: Random) -> CalibrationClip:
    """Return clips, (B, T, C, H, W), a little closer, perhaps mirrored, and in other light.

    True alpha and optical flow follow the frames. The teacher mattes them from an empty state.
    """
    clips = _move_camera(clips, random)
    clips = _add_noise(_change_light(clips, random), random)
    output = teacher.forward(clips.src, None)
    return clips._replace(
        teacher_pha=output.pha,
        teacher_state=output.state,
        first_state=tuple(torch.zeros_like(state) for state in clips.first_state),
    )


def _move_camera(clips: CalibrationClip, random: Random) -> CalibrationClip:
    height, width = clips.src.shape[-2:]
    zoom = _ZOOM ** random.random()
    rows, columns = round(height / zoom), round(width / zoom)
    top = random.randint(0, height - rows)
    left = round(random.uniform(0.25, 0.75) * (width - columns))  # people are near the middle
    is_mirrored = random.random() < 0.5

    def move(maps: Tensor) -> Tensor:
        part = maps.flatten(0, 1)[..., top : top + rows, left : left + columns]
        moved = functional.interpolate(part, (height, width), mode="bilinear").reshape(maps.shape)
        return moved.flip(-1) if is_mirrored else moved

    flow = move(clips.flow)
    flow[:, :, 0] *= -width / columns if is_mirrored else width / columns
    flow[:, :, 1] *= height / rows
    return clips._replace(
        src=move(clips.src),
        pha=move(clips.pha),
        fgr=None if clips.fgr is None else move(clips.fgr),
        flow=flow,
        visible=move(clips.visible),
    )


def _change_light(clips: CalibrationClip, random: Random) -> CalibrationClip:
    saturation = random.uniform(*_SATURATION)
    gamma = _GAMMA ** random.uniform(-1, 1)
    tint = torch.tensor([random.uniform(*_TINT) for _ in "rgb"]).view(3, 1, 1)
    gains = (random.uniform(*_BRIGHTNESS) * tint).to(clips.src, non_blocking=True)

    def light(colors: Tensor) -> Tensor:
        saturated = colors.mean(2, keepdim=True).lerp(colors, saturation).clamp(0, 1)
        return saturated**gamma * gains

    return _recolor(clips, light)


def _add_noise(clips: CalibrationClip, random: Random) -> CalibrationClip:
    generator = Generator().manual_seed(random.getrandbits(32))
    normal = torch.randn(clips.src[:, :, :3].shape, generator=generator)
    noise = random.uniform(0, _NOISE) * normal.to(clips.src, non_blocking=True)
    return _recolor(clips, lambda colors: colors + noise)


def _recolor(clips: CalibrationClip, change: Callable[[Tensor], Tensor]) -> CalibrationClip:
    """Change the colors, (B, T, 3, H, W), of frames and true foreground, but not a mask."""

    def recolor(frames: Tensor) -> Tensor:
        return torch.cat([change(frames[:, :, :3]).clamp(0, 1), frames[:, :, 3:]], 2)

    fgr = None if clips.fgr is None else recolor(clips.fgr)
    return clips._replace(src=recolor(clips.src), fgr=fgr)
