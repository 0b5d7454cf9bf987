"""Clips in other light."""

import pytest
import torch

from ptq4vm.fitting.light import POOR_LIGHT, in_light
from ptq4vm.types import MattingClip


def test_poor_light_halves_the_brightness_and_adds_the_same_noise_in_any_chunk():
    src = torch.full((1, 4, 3, 50, 50), 200 / 255)
    lit = in_light(MattingClip(src, float_pha=src[:, :, :1]), POOR_LIGHT)
    assert (255 * lit.src).mean() == pytest.approx(100, abs=0.3)
    assert (255 * lit.src).std(1).square().mean().sqrt() == pytest.approx(15, abs=0.3)
    assert lit.float_pha is None
    assert torch.equal(in_light(MattingClip(src[:, 2:], start=2), POOR_LIGHT).src, lit.src[:, 2:])
