"""Retraining's layer, losses and rates against plain formulas and PyTorch's fake quantization."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from ptq4vm.phases.retraining.layer import RetrainedConv2d
from ptq4vm.phases.retraining.part import FeatureDistance, Rates, record_inputs
from ptq4vm.phases.retraining.stage import Retraining
from ptq4vm.quantizers import QuantizedConv2d, QuantSpec
from ptq4vm.settings.phases import BlockReconstructionSettings


@pytest.fixture(autouse=True)
def _seeded():
    torch.manual_seed(0)


def quantized(conv):
    return QuantizedConv2d(conv, QuantSpec(4), QuantSpec(4, range_method="minmax"))


def start(conv):
    """Return a convolution's learner, and its input, whose channels differ in range."""
    x = (torch.rand(6, 4, 9, 9) - 0.3) * torch.tensor([0.2, 1, 3, 9]).view(4, 1, 1)
    learner = RetrainedConv2d(quantized(conv))
    learner.start_(conv, x)
    return learner, x


@pytest.mark.parametrize(("padding", "groups"), [(0, 1), (1, 1), (1, 4)])
def test_output_and_input_gradient_are_those_of_fake_quantization(padding, groups):
    conv = nn.Conv2d(4, 4, 3, padding=padding, groups=groups)
    learner, x = start(conv)
    assert len(learner.log_stretch.unique()) == 4  # or copies of a channel would stay equal
    learner.log_stretch.data.zero_()
    low, high = x.amin((0, 2, 3)), x.amax((0, 2, 3))
    step = (high - low) / 15
    x = (1.5 * x).requires_grad_()  # some values are clipped
    rounded = torch.fake_quantize_per_channel_affine(x, step, (-low / step).round().int(), 1, 0, 15)
    outputs = learner(x), conv(rounded)
    torch.testing.assert_close(*outputs)
    torch.testing.assert_close(*(torch.autograd.grad(output.sum(), x) for output in outputs))


@torch.no_grad()
def test_weight_and_bias_are_learned_in_units_of_standard_deviations():
    conv = nn.Conv2d(4, 5, 3)
    learner, x = start(conv)
    standardized = (conv.weight * x.std((0, 2, 3), keepdim=True)).flatten(1)
    unit_rms = nn.functional.normalize(standardized) * 36**0.5
    torch.testing.assert_close(learner.weight.flatten(1), unit_rms)
    before = learner(x)
    learner.bias += 1
    torch.testing.assert_close((learner(x) - before).mean((0, 2, 3)), conv(x).std((0, 2, 3)))


def test_the_feature_distance_is_that_of_a_loop_over_pixels():
    sample, outputs, targets = ([k * torch.randn(3, 2, 4, 2, 5) for k in (1, 9)] for _ in range(3))
    expected = 0.0
    for weight, x, output, target in zip((0.5, 3), sample, outputs, targets, strict=True):
        variance = np.mean([channel.var() for channel in x.unbind(2)])
        pixels = (output - target).movedim(2, -1).reshape(-1, 4).numpy()
        expected += weight * np.mean([np.sqrt(d @ d / 4 / variance + 1e-3) for d in pixels])
    distance = FeatureDistance((0.5, 3), sample)(outputs, targets)
    assert float(distance) == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize(("step", "factor"), [(-5, 0), (0, 0.05), (9, 0.5), (75, 0.25), (120, 0)])
@pytest.mark.parametrize("gates", [0, 2])
def test_each_tensor_gets_the_rate_of_its_kind(step, factor, gates):
    kind = SimpleNamespace(name="part", gates=(".fc",), rates=Rates(1, gates, 3, 4, 5))
    groups = {"dense": 1, "gate.fc": 1, "depthwise": 2}
    layers = {name: quantized(nn.Conv2d(2, 2, 1, groups=n)) for name, n in groups.items()}
    retraining = Retraining(kind, layers)
    optimizer = SimpleNamespace(param_groups=retraining.groups())
    # These are 1, 10 and 100 times the tuned rates.
    settings = BlockReconstructionSettings(rounding_lr=0.015, scale_lr=0.1, affine_lr=0.5)
    settings = settings.chosen("W8A8")  # without rates for retraining
    retraining.set_learning_rates(optimizer, settings, step, 100)

    group_of = {x: group for group in optimizer.param_groups for x in group["params"]}
    dense, gate, depthwise = retraining.learners
    assert gate.weight.requires_grad == (gate.weight in group_of) == bool(gates)
    rates = {dense.weight: 1, depthwise.weight: 3, dense.offset: 40, dense.bias: 500}
    for tensor, rate in rates.items():
        assert group_of[tensor]["lr"] == pytest.approx(rate * factor)
        assert group_of[tensor].get("muon", False) == (tensor is dense.weight)


@torch.no_grad()
def test_the_bias_of_a_constant_output_moves_in_proportion_to_the_other_outputs():
    conv = nn.Conv2d(4, 5, 3)
    conv.weight *= 10
    conv.weight[0] = 0
    learner, x = start(conv)
    learner.bias += 1
    moved = learner(x)[:, 0].mean() - conv.bias[0]
    torch.testing.assert_close(moved, 0.05 * conv(x).std((0, 2, 3)).mean())


def test_the_inputs_of_all_calls_are_recorded():
    layer, x = nn.Tanh(), torch.randn(2, 3)
    inputs = record_inputs({"layer": layer}, lambda: layer(layer(x)))
    assert inputs["layer"].equal(torch.cat([x, x.tanh()]))
