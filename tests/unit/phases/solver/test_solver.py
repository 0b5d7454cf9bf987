"""The solver against plain least squares, a plain rounding loop and PyTorch's own layers."""

import numpy as np
import pytest
import tiny
import torch
from torch import nn

from ptq4vm.calibration.activation_cache import ActivationCache
from ptq4vm.graph import partition, quantize_network, quantized_layers, run_block
from ptq4vm.phases.biq.method import (
    BlockReconstruction,
    ReconstructionSettings,
    prepare_layers,
    reconstruct_block,
)
from ptq4vm.phases.solver import blocks as solver
from ptq4vm.phases.solver.gptq import (
    add_moments,
    damped,
    fit_correction,
    gptq_round,
    measure_moments,
)
from ptq4vm.phases.solver.layer_samples import sample_inputs, sample_outputs, sample_positions
from ptq4vm.quantizers import QConfig, QuantizedConv2d, observing, temporary_rounding
from ptq4vm.quantizers.layers import QuantizedLinear
from ptq4vm.quantizers.saturation import LARGEST_PAIR, largest_pair
from ptq4vm.quantizers.weights import NoRounding, WeightGrid
from ptq4vm.settings.qconfig import QuantSpec

WEIGHTS = QuantSpec(bits=8, grid="symmetric", granularity="per_channel")
ACTIVATIONS = QuantSpec(bits=8, grid="affine", granularity="per_tensor")


@pytest.fixture(autouse=True)
def _seeded():
    torch.manual_seed(0)


def correlated(groups, samples, inputs):
    return torch.randn(groups, samples, inputs) @ torch.randn(groups, inputs, inputs)


def test_moments_of_batches_give_plain_least_squares():
    x, e = torch.randn(2, 90, 6) + 100, torch.randn(2, 90, 3)
    moments = add_moments(map(measure_moments, x.split(40, 1), e.split(40, 1), strict=True))
    for group, correction in enumerate(fit_correction(moments, damping=0.0)):
        with_bias = np.c_[x[group].numpy(), np.ones(90)]
        expected = np.linalg.lstsq(with_bias, e[group].numpy(), rcond=None)[0]
        np.testing.assert_allclose(correction.T, expected[:-1], atol=1e-4)


def round_plainly(weight, hessian, scale, zero_point):
    """Round one weight, solve for the best values of those that are left, and repeat."""
    weight, left = weight.double(), list(hessian.diagonal().argsort(descending=True).tolist())
    while left:
        i = left.pop(0)
        rounded = ((weight[i] / scale + zero_point).round().clamp(0, 15) - zero_point) * scale
        weight[left] += torch.linalg.solve(hessian[left][:, left], hessian[left, i]) * (
            weight[i] - rounded
        )
        weight[i] = rounded
    return (weight / scale + zero_point).round().float()


def test_rounding_is_that_of_a_plain_loop():
    x, weight = correlated(1, 200, 70), torch.randn(1, 3, 70)
    hessian = damped(x.mT @ x, 0.01)
    grid = WeightGrid(torch.tensor([0.2, 0.3, 0.4]), torch.tensor([8.0, 7, 6]), 0, 15)
    expected = map(
        round_plainly, weight[0], [hessian[0]] * 3, grid.scale, grid.zero_point, strict=True
    )
    assert torch.equal(gptq_round(weight, hessian, grid)[0], torch.stack(list(expected)))


LAYERS = {
    "strided": lambda: nn.Conv2d(4, 6, (3, 2), (2, 1), (1, 2)),
    "grouped": lambda: nn.Conv2d(4, 6, 3, groups=2),
    "depthwise": lambda: nn.Conv2d(4, 4, 3, padding=2, dilation=2, groups=4),
    "linear": lambda: nn.Linear(9, 5),
}


def calibrated(name, x):
    kind = QuantizedLinear if name == "linear" else QuantizedConv2d
    layer = kind(LAYERS[name](), WEIGHTS, ACTIVATIONS)
    if layer.input_scale is not None:
        layer.scale_input_(
            torch.rand_like(layer.input_scale) + 0.5, torch.randn_like(layer.input_scale)
        )
    with observing(layer.activation_quantizers):
        layer(x)
    return layer


@pytest.mark.parametrize("name", LAYERS)
@torch.no_grad()
def test_samples_give_the_layers_own_output_and_solving_finds_a_changed_one(name):
    x = torch.randn(400, 4, 7, 9)
    layer = calibrated(name, x)
    with temporary_rounding([layer], NoRounding):
        output = layer(x)
    inputs = sample_inputs(
        layer, x, sample_positions(layer, output, 10**6, None, torch.Generator())
    )
    sampled = sample_outputs(layer, inputs)
    expected = output if name == "linear" else output.movedim(1, -1)
    torch.testing.assert_close(sampled.transpose(0, 1).reshape(expected.shape), expected)
    solver.solve_layer_(layer, measure_moments(inputs, sampled / 2 + 1))
    assert (layer(x) - (1.5 * output + 1)).abs().mean() < 0.01


@pytest.mark.parametrize("samples", [1, 50])
def test_constant_inputs_keep_their_weights_and_get_the_bias(samples):
    layer = calibrated("linear", torch.randn(5, 9))
    x, nearest = torch.ones(1, samples, 9), layer.rounded_weight()
    wanted = sample_outputs(layer, x) + 2
    solver.solve_layer_(layer, measure_moments(x, torch.full_like(wanted, 2)))
    torch.testing.assert_close(layer.weight.data, nearest)
    torch.testing.assert_close(sample_outputs(layer, x), wanted)


def test_edges_are_drawn_more_often():
    layer = calibrated("grouped", torch.randn(1, 4, 5, 5))
    edges = torch.zeros(2, 1, 80, 80)
    edges[1, :, 10] = 1
    frame, row, _ = sample_positions(
        layer, torch.zeros(2, 6, 40, 40), 3000, edges, torch.Generator()
    )
    assert ((frame == 1) & (row == 5)).float().mean() == pytest.approx(31 / (31 + 79), abs=0.03)


def reconstruct(qconfig, **settings):
    """Run no steps on the tiny network's recurrent block; return the report and its layers."""
    teacher = tiny.TinyMatting().eval()
    network = quantize_network(teacher, qconfig)
    features = nn.functional.interpolate(torch.randn(12, 8, 4, 4), (24, 24), mode="bicubic")
    inputs = [features.unflatten(0, (4, 3))]
    with torch.no_grad():
        targets = run_block(teacher.blocks()[1], inputs, torch.zeros(4, 8, 24, 24))
    settings = ReconstructionSettings(rounding="solved", **settings)
    report = reconstruct_block(partition(network)[1], network, inputs, targets, settings, steps=0)
    return report, [quantized_layers(network)[name] for name in ("gate.0", "candidate.0")]


@pytest.mark.parametrize("placement", ["deploy", "full"])
def test_a_recurrent_block_is_far_better_than_rounded_to_nearest(placement):
    report, _ = reconstruct(QConfig("W4A8", placement=placement), scale_inputs=True)
    assert report.hard < report.nearest / 3


def test_solved_codes_keep_the_safe_range():
    _, layers = reconstruct(QConfig("W8A8", weight_range="safe"))
    for layer in layers:
        assert largest_pair(layer.weight_quantizer.codes(layer.weight)).max() <= LARGEST_PAIR


def test_wide_layers_and_baselines_are_rounded_to_nearest(monkeypatch):
    report, _ = reconstruct(QConfig("W4A8"), learn_rounding=False)
    assert report.hard == report.nearest
    monkeypatch.setattr(solver, "MOST_INPUTS", 100)
    report, _ = reconstruct(QConfig("W4A8"))
    assert report.hard == pytest.approx(report.nearest)


@torch.no_grad()
def test_the_regression_moves_half_way_with_as_many_observations_as_inputs():
    x = torch.randn(20000, 9)
    layer = calibrated("linear", x)
    floats = layer.weight.clone()
    solver.solve_layer_(layer, measure_moments(x[None], x[None] @ floats.T), observations=9)
    torch.testing.assert_close(layer.weight, 1.5 * floats, atol=0.02, rtol=0)


def solve_first_block(src):
    """Return the range of the first layer's input grid."""
    teacher = tiny.TinyMatting().eval()
    network = quantize_network(teacher, QConfig(range_method="minmax"))
    with torch.no_grad():
        targets = run_block(teacher.blocks()[0], [src])
    settings = ReconstructionSettings(rounding="solved")
    reconstruct_block(partition(network)[0], network, [src], targets, settings, steps=0)
    return network.encoder[0].input_quantizer.scale.item() * 255


@pytest.mark.parametrize("sequences", [1, 2, 30])
def test_grids_get_no_room_where_scenes_are_alike(sequences):
    assert solve_first_block(torch.rand(sequences, 1, 3, 64, 64)) == pytest.approx(1, rel=0.01)


def test_grids_get_room_where_a_scene_exceeds_the_others():
    src = torch.rand(4, 1, 3, 16, 16)
    src[1:] *= 0.7
    assert solve_first_block(src) == pytest.approx(1.3, rel=0.05)


@pytest.mark.parametrize(
    ("sequence", "frame", "is_read"), [(0, 0, True), (0, 1, False), (31, 1, True), (39, 1, False)]
)
def test_of_many_large_sequences_only_some_frames_are_read(monkeypatch, sequence, frame, is_read):
    monkeypatch.setattr(solver, "_ENOUGH_PIXELS", 1)
    src = torch.rand(40, 2, 3, 64, 64)
    src[sequence, frame] *= 10
    assert (solve_first_block(src) > 9) == is_read


@pytest.mark.parametrize(("products", "samples"), [(2**35, 4000), (500 * 27**2, 500), (1, 2 * 27)])
def test_samples_keep_to_the_budget_and_count_as_few_observations(monkeypatch, products, samples):
    seen = []

    def note(layer, moments, observations, **_):
        seen.append((moments.samples, observations))

    monkeypatch.setattr(solver, "_MOST_PRODUCTS", products)
    monkeypatch.setattr(solver, "solve_layer_", note)
    solve_first_block(torch.rand(2, 1, 3, 96, 96))  # 27 inputs, and two maps of 48 × 48 outputs
    assert seen == [(samples, 2 * 48)]


@torch.no_grad()
def test_a_rank_takes_the_solution_of_the_first_rank():
    teacher, src = tiny.TinyMatting().eval(), torch.rand(2, 1, 3, 16, 16)
    network = quantize_network(teacher, QConfig())
    block, layer = partition(network)[0], network.encoder[0]
    cache = ActivationCache.at(
        block, network, [layer], [src], None, run_block(teacher.blocks()[0], [src])
    )
    settings = ReconstructionSettings(rounding="solved")
    prepare_layers([layer], settings)
    BlockReconstruction(block, cache, settings).begin()

    def gather(value):
        if isinstance(value, list) and torch.is_tensor(value[0]):
            return [[torch.ones_like(tensor) for tensor in value], value]
        return [value, value]

    solver.BlockSolver(block, cache, gather).solve()
    assert (layer.weight == 1).all()
    assert (layer.bias == 1).all()
