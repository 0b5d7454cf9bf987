"""Tests of the parts that retrain RVM's first blocks."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn import functional

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import fold_batch_norm_
from ptq4vm.models import create_model
from ptq4vm.models.idle_channels import active_channels, fill_idle_channels_
from ptq4vm.phases import BlockReconstructionSettings
from ptq4vm.phases.retraining.crops import CropSampler
from ptq4vm.phases.retraining.layer import RetrainedConv2d
from ptq4vm.phases.solver.least_squares import search_scales
from ptq4vm.quantizers import QuantizedConv2d, QuantSpec, temporary_rounding
from ptq4vm.quantizers.weights import NoRounding, WeightGrid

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
    learner = RetrainedConv2d(conv, QuantSpec(8, granularity=granularity), x)
    torch.testing.assert_close(learner(x), conv(x), atol=0.02, rtol=0)


@LAYERS
def test_the_quantized_layer_computes_what_was_learned(kernel, groups, granularity):
    conv, x = make_layer(kernel, groups)
    spec = QuantSpec(4, granularity=granularity)
    learner, layer = RetrainedConv2d(conv, spec, x), QuantizedConv2d(conv, QuantSpec(4), spec)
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
    fill_idle_channels_(block, x)
    assert len(active_channels(block)) == 72
    torch.testing.assert_close(block(x), expected)


def test_the_search_finds_the_scales_that_the_weights_were_made_with():
    scales = torch.tensor([[0.9], [1.1]])
    weight = (scales * torch.tensor([-7.0, 3, 5, 1]))[None]
    grid = WeightGrid(torch.ones(2, 1), torch.full((2, 1), 8.0), 0, 15)
    torch.testing.assert_close(search_scales(weight, torch.eye(4)[None], grid, 5), scales)


@pytest.mark.parametrize("size", [(100, 150), (30, 70)])
def test_the_context_of_a_crop_is_from_its_place(size, monkeypatch):
    def pool(src):
        return functional.avg_pool2d(src, 8, ceil_mode=True)

    teacher = SimpleNamespace(
        initial_state=lambda src: (),
        forward_values=lambda src, state: ({"pha": src, "hidden3": pool(src)}, state),
    )
    monkeypatch.setattr(CropSampler, "_change_light", lambda self, src: src)
    crops = CropSampler(teacher, torch.rand(2, 3, *size), seed=0).draw(40)
    assert crops.src.shape == (40, 3, min(size[0], 64), 64)
    torch.testing.assert_close(crops.context, pool(crops.src))


def test_a_negative_factor_is_refused():
    with pytest.raises(PTQ4VMError, match="retrain_factor"):
        BlockReconstructionSettings(retrain_factor=-1)
