"""Tests of the parts that retrain RVM's blocks."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import fold_batch_norm_
from ptq4vm.models import create_model
from ptq4vm.models.dead_channels import active_channels, fill_dead_channels_
from ptq4vm.phases.biq.plan import plan_stages
from ptq4vm.phases.optimizers import Muon, MuonAdam
from ptq4vm.phases.retraining.crops import CropSampler
from ptq4vm.phases.retraining.layer import RetrainedConv2d
from ptq4vm.phases.retraining.rvm import PARTS
from ptq4vm.phases.solver.gptq import search_scales
from ptq4vm.quantizers import QuantizedConv2d, QuantSpec, temporary_rounding
from ptq4vm.quantizers.weights import NoRounding, WeightGrid
from ptq4vm.settings.phases import RETRAINING_RATES, BlockReconstructionSettings

LAYERS = pytest.mark.parametrize(
    ("kernel", "groups", "granularity"),
    [(1, 1, "per_tensor"), (3, 1, "per_tensor"), (3, 4, "per_tensor"), (5, 4, "per_channel")],
)


def make_layer(kernel, groups):
    """Return a convolution, and an input whose channels differ in range and mean."""
    torch.manual_seed(0)
    conv = nn.Conv2d(4, 4, kernel, stride=2, padding=kernel // 2, groups=groups)
    x = torch.rand(3, 4, 9, 9) * torch.tensor([0.2, 1, 3, 0]).view(4, 1, 1) - 0.3
    return conv.requires_grad_(False), x


@LAYERS
def test_a_layer_begins_as_the_float_one(kernel, groups, granularity):
    conv, x = make_layer(kernel, groups)
    spec = QuantSpec(8, granularity=granularity)
    learner = RetrainedConv2d(QuantizedConv2d(conv, QuantSpec(8), spec))
    learner.start_(conv, x)
    torch.testing.assert_close(learner(x), conv(x), atol=0.02, rtol=0)


@LAYERS
def test_the_quantized_layer_computes_what_was_learned(kernel, groups, granularity):
    conv, x = make_layer(kernel, groups)
    spec = QuantSpec(4, granularity=granularity)
    layer = QuantizedConv2d(conv, QuantSpec(4), spec)
    learner = RetrainedConv2d(layer)
    learner.start_(conv, x)
    for parameter in learner.parameters():
        parameter.data += 0.3 * torch.randn_like(parameter)
    learner.copy_to(layer)
    with temporary_rounding([layer], NoRounding):
        torch.testing.assert_close(layer(x), learner(x))


@pytest.mark.parametrize("index", [3, 4], ids=["plain", "gated"])
def test_filled_channels_leave_the_output_as_it_is(index):
    torch.manual_seed(0)
    rvm = fold_batch_norm_(create_model("rvm_mobilenetv3")).requires_grad_(False)
    block = rvm.backbone.features[index].block
    block[-1][0].weight[:, :16] = 0
    if index == 4:
        block[2].fc1.weight[:, :16] = 0
    x = torch.randn(2, 24, 8, 8)
    expected = block(x)
    assert len(active_channels(block)) == 56
    fill_dead_channels_(block, x)
    assert len(active_channels(block)) == 72
    torch.testing.assert_close(block(x), expected)


def test_the_search_finds_the_scales_that_the_weights_were_made_with():
    scales = torch.tensor([[0.9], [1.1]])
    weight = (scales * torch.tensor([-7.0, 3, 5, 1]))[None]
    grid = WeightGrid(torch.ones(2, 1), torch.full((2, 1), 8.0), 0, 15)
    torch.testing.assert_close(search_scales(weight, torch.eye(4)[None], grid, 5), scales)


def pool(src):
    return functional.avg_pool2d(src, 8, ceil_mode=True)


POOLING = SimpleNamespace(
    initial_state=lambda src: (),
    forward_values=lambda src, state: ({"pha": src, "hidden3": pool(src)}, state),
)
"""A teacher whose context is the frame itself, smaller."""


@pytest.mark.parametrize("size", [(100, 150), (30, 70)])
def test_the_context_of_a_crop_is_from_its_place(size, monkeypatch):
    monkeypatch.setattr("ptq4vm.phases.retraining.crops._jitter_colors", lambda crops, _: crops)
    crops = CropSampler(POOLING, torch.rand(2, 3, *size)).draw(40, 0)
    assert crops["src"].shape == (40, 3, min(size[0], 64), 64)
    torch.testing.assert_close(crops["context"], pool(crops["src"]))


def test_three_of_four_crops_are_centered_on_the_edge(monkeypatch):
    monkeypatch.setattr("ptq4vm.phases.retraining.crops._jitter_colors", lambda crops, _: crops)
    frames = torch.zeros(1, 3, 400, 400)
    frames[..., 96:104, 160:168] = 0.5
    src = CropSampler(POOLING, frames).draw(400, 0)["src"]
    assert (src[:, 0, 32:40, 32:40] == 0.5).float().mean() == pytest.approx(0.75, abs=0.06)


def test_each_crop_has_its_own_light():
    red = torch.tensor([0.5, 0.1, 0.1]).view(1, 3, 1, 1).expand(1, 3, 64, 64)
    src = CropSampler(POOLING, red).draw(400, 0)["src"]
    brightest, channels = src.mean((2, 3)).max(1)
    assert 0.5 * 0.6 * 0.85 < brightest.min() < 0.3
    assert 0.6 < brightest.max() < 0.5 * 1.2 * 1.15
    # 30 % are shuffled, of which a third keep the first channel.
    assert (channels != 0).float().mean() == pytest.approx(0.2, abs=0.05)
    assert src.std((2, 3)).mean() == pytest.approx(0.003, rel=0.1)


def test_one_optimizer_takes_the_steps_of_muon_and_of_adam():
    torch.manual_seed(0)
    first = [torch.randn(4, 3, 3, 3), torch.randn(4)]
    joint, apart = ([nn.Parameter(x.clone()) for x in first] for _ in range(2))
    optimizers = [
        MuonAdam([{"params": joint[:1], "muon": True}, {"params": joint[1:]}], lr=0.1),
        Muon([{"params": apart[:1], "lr": 0.1}]),
        torch.optim.Adam(apart[1:], lr=0.1),
    ]
    for _ in range(3):
        for one, other in zip(joint, apart, strict=True):
            one.grad = torch.randn_like(one)
            other.grad = one.grad.clone()
        for optimizer in optimizers:
            optimizer.step()
    torch.testing.assert_close(joint, apart, atol=0, rtol=0)


@pytest.mark.parametrize(
    ("factor", "lengths"), [(40, [40, 4, 1, 1, 1, 10]), (5, [5, 1, 1, 1, 1, 2])]
)
def test_parts_take_whole_epochs(factor, lengths):
    blocks = [block.name for block in create_model("rvm_mobilenetv3").blocks() if block.modules]
    stages = plan_stages(blocks, PARTS, factor)
    assert [len(stage.epochs) for stage in stages] == lengths
    assert [epoch for stage in stages for epoch in stage.epochs] == list(range(sum(lengths)))
    assert [name for stage in stages for name in stage.blocks] == blocks


def test_the_defaults_retrain_at_the_tuned_rates():
    settings = BlockReconstructionSettings().chosen("W4A4")
    assert [settings.retraining_speed(name) for name in RETRAINING_RATES] == [2.5, 2.5, 2]


@pytest.mark.parametrize("name", ["retrain_factor", "retrain_scale_lr"])
def test_a_negative_setting_is_refused(name):
    with pytest.raises(PTQ4VMError, match=name):
        BlockReconstructionSettings(**{name: -1})
