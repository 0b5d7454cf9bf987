"""Counts of clipped activations, against the codes that a grid would need without its limits."""

import pytest
import torch
from torch import nn

from ptq4vm.quantizers import QuantizedConv2d, QuantizedLinear, QuantSpec
from ptq4vm.quantizers.clipping import counting_clipped

WEIGHTS = QuantSpec(8, "symmetric", "per_channel", "minmax")


def beyond(x, step, zero_point):
    codes = (x / step).round() + zero_point
    return (codes < 0) | (codes > 15)


@pytest.mark.parametrize("is_linear", [False, True])
def test_inputs_count_after_their_shift_and_scale(is_linear):
    torch.manual_seed(0)
    if is_linear:
        layer, x = QuantizedLinear(nn.Linear(2, 3), WEIGHTS, QuantSpec(4)), torch.randn(50, 2)
    else:
        layer = QuantizedConv2d(nn.Conv2d(2, 3, 1), WEIGHTS, QuantSpec(4))
        x = torch.randn(2, 2, 5, 5)
    scale = torch.tensor([1.0, 0.25]).view_as(layer.input_scale)
    shift = torch.tensor([0.5, -0.5]).view_as(scale)
    layer.scale_input_(scale, shift)
    layer.input_quantizer.set_qparams(torch.tensor([0.2]), torch.tensor([6.0]))
    with counting_clipped({"layer": layer}) as counts:
        layer(x)
    layer(x)  # outside of the context
    expected = beyond((x - shift) / scale, 0.2, 6).float().mean()
    assert 0 < expected < 1
    assert counts["layer"].values == 100
    assert counts["layer"].share == pytest.approx(float(expected))


def test_outputs_count_before_their_grid():
    torch.manual_seed(0)
    plain, x = nn.Conv2d(2, 3, 1), 3 * torch.randn(1, 2, 8, 8)
    layer = QuantizedConv2d(
        plain, WEIGHTS, QuantSpec(4), quantize_input=False, quantize_output=True
    )
    layer.output_quantizer.set_qparams(torch.tensor([0.2]), torch.tensor([6.0]))
    with counting_clipped({"layer": layer}) as counts:
        layer(x)
    expected = beyond(layer.to_float()(x), 0.2, 6).float().mean()
    assert 0 < expected < 1
    assert counts["layer"].share == pytest.approx(float(expected))
