"""Tests of the rounding of weights, and of codes whose pairs fit 16 bits."""

import copy

import numpy as np
import pytest
import torch
from torch import nn

from ptq4vm.errors import PTQ4VMError
from ptq4vm.quantizers import (
    AdaRound,
    FixedRounding,
    LearnedCodes,
    NearestRounding,
    NoRounding,
    QConfig,
    QuantizedConv2d,
    QuantSpec,
    WeightQuantizer,
    temporary_rounding,
)
from ptq4vm.quantizers.saturation import LARGEST_PAIR, fit_pairs, largest_pair
from ptq4vm.quantizers.weights import WeightGrid

SPEC = QuantSpec(4, "symmetric", "per_channel")


def fixed():
    torch.manual_seed(0)
    floats = torch.randn(3, 4, 3, 3)
    quantizer = WeightQuantizer(floats, SPEC)
    weight = floats.clone()
    quantizer.fix_(weight)
    return quantizer, weight, floats


def test_the_rounding_is_replaced_as_quantization_proceeds():
    floats = torch.randn(3, 4, 3, 3)
    quantizer, weight = WeightQuantizer(floats, SPEC), floats.clone()
    kinds = [type(quantizer.rounding)]
    quantizer.rounding = AdaRound(weight, quantizer.grid)
    kinds.append(type(quantizer.rounding))
    quantizer.fix_(weight)
    kinds.append(type(quantizer.rounding))
    quantizer.start_latent(weight, floats)
    kinds.append(type(quantizer.rounding))
    quantizer.fix_(weight)
    assert quantizer.fixed
    assert kinds == [NearestRounding, AdaRound, FixedRounding, LearnedCodes]
    assert set(quantizer.state_dict()) == {"scale", "zero_point", "absorbed"}


@pytest.mark.parametrize(
    ("kind", "names"), [(AdaRound, ["rounding"]), (LearnedCodes, ["latent", "home"])]
)
def test_checkpoints_keep_their_names_for_what_is_learned(kind, names):
    """Those of the versions in which the quantizer itself held these tensors."""
    quantizer, _, floats = fixed()
    quantizer.rounding = kind.from_float(floats, quantizer.grid)
    loaded = copy.deepcopy(quantizer)
    with torch.no_grad():
        next(quantizer.rounding.parameters()).add_(0.3)
    network = torch.nn.ModuleDict({"q": quantizer})
    loaded_network = torch.nn.ModuleDict({"q": loaded})
    state = network.state_dict()
    assert set(state) == {f"q.{name}" for name in {"scale", "zero_point", "absorbed", *names}}
    loaded_network.load_state_dict(state)
    pairs = zip(quantizer.rounding.parameters(), loaded.rounding.parameters(), strict=True)
    assert all(torch.equal(*pair) for pair in pairs)
    assert set(state) == set(network.state_dict())  # loading left it alone
    incomplete = {name: value for name, value in state.items() if name != f"q.{names[0]}"}
    with pytest.raises(RuntimeError, match="Missing key"):
        loaded_network.load_state_dict(incomplete)
    with pytest.raises(RuntimeError, match="Unexpected key"):
        torch.nn.ModuleDict({"q": fixed()[0]}).load_state_dict(state)


def test_impossible_roundings_are_refused():
    floats = torch.randn(3, 4, 3, 3)
    quantizer = WeightQuantizer(floats, SPEC)
    with pytest.raises(RuntimeError, match=r"fix_ .*start_latent"):
        quantizer.start_latent(floats, floats)
    with pytest.raises(RuntimeError, match="no codes"):
        NoRounding().codes(floats, quantizer.grid)


def test_a_temporary_rounding_leaves_the_old_one_behind():
    layer = QuantizedConv2d(torch.nn.Conv2d(3, 4, 3), SPEC, QuantSpec(8))
    nearest = layer.weight_quantizer(layer.weight)
    layer.weight_quantizer.rounding = AdaRound(layer.weight, layer.weight_quantizer.grid)
    with torch.no_grad():
        layer.weight_quantizer.rounding.v += 1.0
    before = layer.weight_quantizer.rounding
    learned = layer.weight_quantizer(layer.weight)
    with temporary_rounding([layer], NearestRounding):
        assert torch.equal(layer.weight_quantizer(layer.weight), nearest)
    assert layer.weight_quantizer.rounding is before
    assert torch.equal(layer.weight_quantizer(layer.weight), learned)
    layer.fix_()
    with pytest.raises(RuntimeError, match="gone"), temporary_rounding([layer], NearestRounding):
        pass


def largest_pair_of(codes):
    """Loop over the pairs of both runtimes, one by one."""
    largest = []
    for output in codes:
        places = [*output.reshape(len(output), -1).T]
        sums = []
        for row in (*places, np.concatenate(places)):
            for start in range(0, len(row) - 1, 2):
                pair = row[start : start + 2]
                sums.append(pair[pair > 0].sum())
                sums.append(-pair[pair < 0].sum())
        largest.append(max(sums))
    return largest


@pytest.mark.parametrize("shape", [(5, 3, 3, 3), (5, 4, 3, 3), (4, 7, 1, 1), (6, 16), (2, 1, 3, 3)])
def test_pairs_fit_after_the_smallest_change(shape):
    generator = np.random.default_rng(0)
    codes = generator.integers(-128, 128, shape).astype(np.float32)
    fitted = fit_pairs(torch.from_numpy(codes)).numpy()
    fitted_twice = fit_pairs(torch.from_numpy(fitted)).numpy()
    assert largest_pair(torch.from_numpy(codes)).tolist() == largest_pair_of(codes)
    assert max(largest_pair_of(codes)) > LARGEST_PAIR
    assert max(largest_pair_of(fitted)) <= LARGEST_PAIR
    assert (np.abs(fitted) <= np.abs(codes)).all()
    assert (fitted * codes >= 0).all()
    np.testing.assert_array_equal(fitted_twice, fitted)


@pytest.mark.parametrize("rounding", [NearestRounding, AdaRound, LearnedCodes])
def test_a_safe_layer_has_scales_as_wide_as_its_pairs_need(rounding):
    torch.manual_seed(0)
    conv = nn.Conv2d(5, 8, 3)
    conv.weight.data[0] = 0.1  # every pair exceeds 16 bits at full range
    full_specs = QConfig(weight_range="full").specs("layer", edge=False)
    safe_specs = QConfig(weight_range="safe").specs("layer", edge=False)
    full = QuantizedConv2d(conv, *full_specs).weight_quantizer
    safe = QuantizedConv2d(conv, *safe_specs).weight_quantizer
    widened = (safe.scale / full.scale).flatten()
    assert widened[0] == pytest.approx(254 / 128, rel=0.02)
    assert (widened >= 1).all()
    weight = conv.weight.detach().clone()
    if rounding is not NearestRounding:
        safe.rounding = rounding.from_float(weight, safe.grid)
    safe.fix_(weight)
    assert largest_pair(safe.codes(weight)).amax() <= LARGEST_PAIR
    assert ((weight - conv.weight).abs() <= 1.6 * safe.scale).all()


def test_layers_whose_pairs_fit_anyway():
    safe = QConfig(weight_range="safe", weight_grid="affine", bits="W7A8")
    assert safe.specs("layer", edge=False)[0].grid == "symmetric"
    safe = QConfig(weight_range="safe")
    assert safe.specs("layer", edge=False, depthwise=False)[0].fits_pairs
    assert not safe.specs("layer", edge=False, depthwise=True)[0].fits_pairs


@pytest.mark.parametrize("direction", [-1, 1])
def test_a_learned_code_moves_by_one_step_at_most(direction):
    weight = torch.tensor([[7.0, -8.0, 0.0, 2.0]])
    grid = WeightQuantizer(weight, QuantSpec(4, "symmetric", "per_channel", "minmax")).grid
    rounding = LearnedCodes(weight, weight, grid)
    rounding.latent.data += 5 * direction
    assert rounding.codes(weight, grid)[0, 2:].tolist() == [direction, 2 + direction]


def test_codes_at_the_ends_of_the_grid_get_a_gradient():
    weight = torch.tensor([[7.0, -8.0, 0.0, 2.0]])
    grid = WeightGrid(torch.ones(1, 1), torch.zeros(1, 1), -8, 7)
    rounding = LearnedCodes(weight, weight, grid)
    rounding.codes(weight, grid).sum().backward()
    assert rounding.latent.grad.tolist() == [[1, 1, 1, 1]]


def test_fixing_a_layer_brings_a_runaway_zero_point_back():
    layer = QuantizedConv2d(nn.Conv2d(2, 2, 1), SPEC, QuantSpec(4, "affine"))
    layer.input_quantizer.offset.data.fill_(40.0)
    layer.fix_()
    assert 1 <= layer.input_quantizer.offset < 40 / 4


@pytest.mark.parametrize("options", [{"padding": "same"}, {"padding_mode": "reflect"}])
def test_padding_that_integer_kernels_lack_is_refused(options):
    with pytest.raises(PTQ4VMError, match="padding"):
        QuantizedConv2d(nn.Conv2d(2, 2, 3, **options), SPEC, QuantSpec(4, "affine"))
