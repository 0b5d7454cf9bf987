"""The cost of dropping a channel, against least squares on the pixels themselves."""

import pytest
import torch
from torch import nn

from ptq4vm.phases.slim.channels import _costs, _with_bias, input_moments


@pytest.mark.parametrize("brightness", [1e-3, 1.0])
@torch.no_grad()
def test_a_channel_costs_the_error_that_least_squares_leaves_without_it(brightness):
    torch.manual_seed(0)
    convolution = nn.Conv2d(4, 3, 1)
    x = brightness * torch.randn(1, 4, 20, 20)
    x[:, 1] += x[:, 0]
    with input_moments({"reader": convolution}) as moments:
        convolution(x)
    costs = _costs(_with_bias(convolution), moments["reader"], [0, 1, 2, 3, 4])

    outputs = convolution(x)[0].flatten(1).T.double()
    pixels = torch.cat([x[0].flatten(1), torch.ones(1, 400)]).T.double()
    for dropped in range(4):
        others = pixels[:, [channel for channel in range(5) if channel != dropped]]
        error = others @ torch.linalg.lstsq(others, outputs).solution - outputs
        share = error.square().sum() / outputs.square().sum()
        assert float(costs[dropped]) == pytest.approx(float(share), rel=0.02)
