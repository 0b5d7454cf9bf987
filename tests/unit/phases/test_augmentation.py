"""Varied clips keep frames, targets and optical flow in step."""

from random import Random
from types import SimpleNamespace

import pytest
import torch
from small_network import make_batch, make_network

from ptq4vm.errors import PTQ4VMError
from ptq4vm.flow import warp
from ptq4vm.graph import run_blocks
from ptq4vm.models.base import Block
from ptq4vm.phases.augmentation import augment_clips, with_teacher_outputs
from ptq4vm.phases.gac.method import loss_terms
from ptq4vm.settings.phases import GACSettings

SPLIT = Block("split", ("src",), ("fgr", "pha"), lambda src: (src[:, :3], src[:, 3:]))
MASK_AS_ALPHA = SimpleNamespace(mask=None, blocks=lambda: [SPLIT])


def vary_clips(clips, teacher, random):
    return with_teacher_outputs(augment_clips(clips, teacher, random), teacher)


@pytest.mark.parametrize("time", [1, 3])
def test_the_targets_are_the_float_networks_on_the_new_frames(time):
    network = make_network()
    clips = make_batch(network, time=time)
    settled = clips._replace(first_state=(clips.teacher_state[0][:, -1],))
    varied = vary_clips(settled, network, Random(0))
    assert (varied.src - clips.src).abs().mean() > 0.05
    expected = network.unroll(varied.src, varied.first_state)
    torch.testing.assert_close(varied.teacher_pha, expected.pha)
    torch.testing.assert_close(varied.teacher_state[0][:, -1], expected.state[0])


@pytest.mark.parametrize("seed", range(6))
def test_true_alpha_flow_and_mask_follow_the_frames(seed):
    clips = make_batch(make_network(), batch=1, time=2, size=(24, 32))
    ramp = (torch.arange(34) + 3 * torch.arange(25)[:, None]) / 110
    pha = torch.stack([ramp[:-1, :-2], ramp[1:, 2:]])[None, :, None]
    flow = clips.flow + torch.tensor([2, 1]).view(2, 1, 1)
    clips = clips._replace(src=torch.cat([clips.src, pha], 2), pha=pha, flow=flow)
    varied = vary_clips(clips, MASK_AS_ALPHA, Random(seed))
    torch.testing.assert_close(varied.teacher_pha, varied.pha)
    error = warp(varied.pha[:, 0], varied.flow[:, 0]) - varied.pha[:, 1]
    assert error[..., 7:-7, 7:-7].abs().max() < 1e-5  # further out, the flow leaves the frame


def test_the_true_foreground_gets_the_light_of_the_frames():
    clips = make_batch(make_network())
    varied = vary_clips(clips._replace(fgr=clips.src), MASK_AS_ALPHA, Random(0))
    torch.testing.assert_close(varied.fgr, varied.src)
    assert 0 <= varied.src.min() <= varied.src.max() <= 1


def test_the_view_depends_on_its_seed_alone():
    network = make_network()
    clips = make_batch(network)
    first, again, other = (vary_clips(clips, network, Random(seed)).src for seed in (0, 0, 1))
    assert torch.equal(first, again)
    assert not torch.equal(first, other)


def test_the_loss_is_the_same_without_a_second_pass_of_the_teacher():
    network, settings = make_network(), GACSettings(feature_weight=1.0)
    varied = vary_clips(make_batch(network), network, Random(0))
    outputs = run_blocks(network.blocks(), {"src": varied.src / 2}, varied.first_state)
    copy = varied._replace()
    assert copy.teacher_values is None
    expected = loss_terms(*outputs, copy, settings, network)
    assert loss_terms(*outputs, varied, settings, teacher=None) == expected


def test_a_share_above_one_is_refused():
    with pytest.raises(PTQ4VMError, match="vary within"):
        GACSettings(vary=1.5)
