"""Moments, ridge regression and the search for scales, against NumPy and plain loops."""

import numpy as np
import pytest
import torch
from torch import nn

from ptq4vm.phases.solver import gptq, solve_layer_
from ptq4vm.quantizers import QuantizedLinear, QuantSpec, WeightGrid


@pytest.fixture(autouse=True)
def _seeded():
    torch.manual_seed(0)


@pytest.mark.parametrize("inputs", [5, 803])
def test_moments_of_uneven_batches_are_the_covariances(inputs):
    x, e = torch.randn(2, 30, inputs).double() + 3, torch.randn(2, 30, 2).double() - 1
    sizes = [1, 20, 9]
    moments = gptq.add_moments(
        map(gptq.measure_moments, x.split(sizes, 1), e.split(sizes, 1), strict=True)
    )
    expected = 29 * np.cov(x[1].T, e[1].T)
    np.testing.assert_allclose(moments.hessian[1], expected[:inputs, :inputs], atol=1e-9)
    np.testing.assert_allclose(moments.xe[1], expected[:inputs, inputs:], atol=1e-9)
    np.testing.assert_allclose(moments.mean_e[1, 0], e[1].mean(0))


@pytest.mark.parametrize("size", [1e-3, 10])
def test_the_correction_is_ridge_regression_at_any_size_of_the_inputs(size):
    x, e = size * torch.randn(2, 40, 6), size * torch.randn(2, 40, 3)
    moments = gptq.measure_moments(x, e)
    correction = gptq.fit_correction(moments, 0.3)
    centered = (x[1] - x[1].mean(0)).numpy()
    prior = np.sqrt(0.3 * (centered**2).sum() / 6) * np.eye(6)
    expected = np.linalg.lstsq(np.r_[centered, prior], np.r_[e[1], np.zeros((6, 3))], rcond=None)[0]
    np.testing.assert_allclose(correction[1].T, expected, atol=1e-5)
    assert moments.hessian.equal(gptq.measure_moments(x, e).hessian)  # GPTQ needs it undamped


@pytest.mark.parametrize(("damping", "dtype"), [(1e-4, torch.float64), (0.1, torch.float32)])
def test_weak_damping_gets_double_precision(damping, dtype):
    assert gptq.damped(torch.ones(1, 100, 100), damping).dtype == dtype


def nearest(weight, hessian, grid):
    return (weight / grid.scale + grid.zero_point).round().clamp(0, 15)


@pytest.mark.parametrize("round_weight", [gptq.gptq_round, nearest])
def test_the_search_picks_the_scale_with_the_least_output_error(round_weight):
    x, weight = torch.randn(2, 60, 9) @ torch.randn(2, 9, 9), torch.randn(2, 5, 9)
    grid = WeightGrid(0.2 + torch.rand(2, 5, 1) / 5, torch.randint(6, 10, (2, 5, 1)).float(), 0, 15)
    factors = torch.tensor([0.8, 0.9, 1, 1.1, 1.2])
    errors = []
    for factor in factors:
        codes = round_weight(weight, x.mT @ x, grid._replace(scale=factor * grid.scale))
        change = (codes - grid.zero_point) * factor * grid.scale - weight
        errors.append((x @ change.mT).square().sum(1))
    expected = factors[torch.stack(errors).argmin(0), None] * grid.scale
    found = gptq.search_scales(weight, x.mT @ x, grid, 5, round_weight)
    torch.testing.assert_close(found, expected)


@torch.no_grad()
@pytest.mark.parametrize("granularity", ["per_channel", "per_tensor"])
def test_more_scales_lower_the_error_of_a_layer_with_a_scale_per_channel(granularity):
    linear, x = nn.Linear(9, 64), torch.randn(500, 9) @ torch.randn(9, 9) + 2
    errors = []
    for scales in (1, 41):
        layer = QuantizedLinear(linear, QuantSpec(4, granularity=granularity), QuantSpec(8))
        solve_layer_(layer, gptq.measure_moments(x[None], torch.zeros(1, 500, 64)), scales=scales)
        error = nn.functional.linear(x, layer.rounded_weight(), layer.bias) - linear(x)
        assert error.mean(0).abs().max() < 1e-5
        errors.append(error.square().mean())
    if granularity == "per_channel":
        assert errors[1] < 0.8 * errors[0]
    else:
        assert errors[1] == errors[0]


@pytest.mark.parametrize("samples", [9, 900])
def test_fewer_samples_damp_gptq_more(samples):
    x, seen = torch.randn(1, samples, 9), []

    def round_weight(weight, hessian, grid):
        seen.append(hessian[0])
        return gptq.gptq_round(weight, hessian, grid)

    layer = QuantizedLinear(nn.Linear(9, 9), QuantSpec(4), QuantSpec(8))
    solve_layer_(layer, gptq.measure_moments(x, 0 * x), round_weight=round_weight)
    hessian = (samples - 1) * np.cov(x[0].T)
    damping = (1e-4 + 0.9 / samples) * hessian.diagonal().mean()
    np.testing.assert_allclose(seen[0], hessian + damping * np.eye(9), atol=0.01)
