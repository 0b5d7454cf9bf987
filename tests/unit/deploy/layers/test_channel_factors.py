"""Factors that are joined and moved in a trace give the same result in fewer passes."""

import numpy as np
import pytest
import torch
from torch.nn import functional as F

from ptq4vm.deploy.layers.channel_factors import JoinedFactors, scale_channels


def scale(x):
    """Multiply by factors that differ for each channel and each number of channels."""
    channels = x.shape[1]
    factors = np.random.default_rng(channels).uniform(0.5, 2, (channels, 1, 1))
    return scale_channels(x, factors.astype(np.float32))


def pooled(x):
    return scale(F.max_pool2d(scale(x), 2))


def upsampled_and_joined(x):
    small = scale(F.avg_pool2d(x, 2))
    large = F.interpolate(small, scale_factor=2.0, mode="bilinear")[:, :, :7, :7]
    return scale(torch.cat([large, x[:, :1, :7, :7]], 1))


def split_and_swapped(x):
    first, second = scale(x).split([1, 3], 1)
    return scale(torch.cat([second, first], 1))


def joined_along_rows(x):
    top, bottom = scale(x).chunk(2, 2)
    return scale(torch.ops.aten.cat.default([bottom, top], 2))


def gated(x):
    x = scale(x)
    return scale(F.adaptive_avg_pool2d(x, 1).sigmoid() * x)


def gated_by_a_map(x):
    return scale(scale(x) * x.sigmoid())


def with_other_channels(x):
    return scale(scale(x)[:, 1:])


def rectified_in_place(x):
    return scale(scale(x).sub_(0.5).relu_())


def changed_after_the_join(x):
    part = x + 1
    joined = torch.cat([part, x], 1)
    part.add_(1)
    return scale(joined)


class Joined(torch.nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        with JoinedFactors():
            return self.function(x)


@pytest.mark.parametrize(("function", "products"), [
    (pooled, [64]),
    (upsampled_and_joined, [49, 64]),
    (split_and_swapped, [64, 192]),
    (joined_along_rows, [128, 128]),
    (gated, [4, 4, 256]),
    (gated_by_a_map, [256, 256, 256]),
    (with_other_channels, [192, 256]),
    (rectified_in_place, [256, 256]),
    (changed_after_the_join, [512]),
])  # fmt: skip
def test_the_result_stays_and_these_values_are_multiplied(function, products):
    x = torch.randn(1, 4, 8, 8, generator=torch.Generator().manual_seed(0))
    program = torch.export.export(Joined(function), (x,))
    torch.testing.assert_close(program.module()(x), function(x))
    program.graph.eliminate_dead_code()
    nodes = program.graph.find_nodes(op="call_function", target=torch.ops.aten.mul.Tensor)
    assert sorted(node.meta["val"].numel() for node in nodes) == products


def test_factors_of_rows_stay_where_they_are():
    x, factors = torch.rand(1, 2, 3, 4), np.float32([1, 2, 3, 4, 5, 6, 7, 8])
    with JoinedFactors():
        result = scale_channels(torch.cat([x, x], 3), factors)
    torch.testing.assert_close(result, torch.cat([x, x], 3) * torch.arange(1, 9))
