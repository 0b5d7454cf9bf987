import copy
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from torch import nn

from ptq4vm.phases.solver import scale_search
from ptq4vm.phases.solver.input_scales import choose_input_scales, set_input_scales
from ptq4vm.quantizers import (
    AdaRound,
    LearnedCodes,
    QuantizedConv2d,
    QuantizedLinear,
    QuantSpec,
    WeightQuantizer,
    disable_quantization,
    observing,
)

RANGES = torch.tensor([40.0, 40.0, 1.0, 1.0, 1.0, 0.02])
"""As of features beside recurrent states and colors."""


def make_layer(bits=8, groups=1, granularity="per_tensor", padding=1, outputs=12):
    torch.manual_seed(0)
    conv = nn.Conv2d(6, outputs, 3, padding=padding, groups=groups)
    weight_spec = QuantSpec(bits, "symmetric", "per_channel", "mse")
    return QuantizedConv2d(conv, weight_spec, QuantSpec(bits, "affine", granularity, "mse"))


def make_input(ranges=RANGES):
    generator = torch.Generator().manual_seed(1)
    return (2 * torch.rand(2, 6, 9, 10, generator=generator) - 1) * ranges[:, None, None]


def errors(layer, x, target):
    """Return the squared error of each output channel, quantized."""
    layer = copy.deepcopy(layer)
    with torch.no_grad(), observing(layer.activation_quantizers):
        layer(x)
    layer.fix_()
    with torch.no_grad():
        return (layer(x) - target).square().mean((0, 2, 3))


def error(layer, x, target):
    return float(errors(layer, x, target).mean())


@pytest.mark.parametrize("bits", [4, 8])
def test_channels_of_small_range_are_scaled_up(bits):
    layer, x = make_layer(bits), make_input()
    with torch.no_grad():
        layer.weight[:, :2] *= 0.1  # no channel decides the output alone
        layer.weight_quantizer.restart_(layer.weight)
    with torch.no_grad(), disable_quantization([layer]):
        target = layer(x)
    before = error(layer, x, target)
    ((scale, shift),) = choose_input_scales([layer], lambda: layer(x))
    assert scale.flatten()[0] > 0.9
    assert scale.flatten()[2] < 1
    set_input_scales([layer], [(scale, shift)])
    with torch.no_grad(), disable_quantization([layer]):
        torch.testing.assert_close(layer(x), target)  # the float layer is the same
    assert error(layer, x, target) < 0.9 * before
    expected = WeightQuantizer(layer.weight, layer.weight_quantizer.spec)
    assert torch.equal(layer.weight_quantizer.scale, expected.scale)


@pytest.mark.parametrize(("bits", "padding"), [(4, 0), (4, 1), (8, 0)])
def test_channels_off_zero_are_centred(bits, padding):
    layer, x = make_layer(bits, padding=padding), make_input(torch.ones(6))
    middles = torch.tensor([-3.0, -1.0, 0.5, 2.0, 4.0, 4.0])
    x += middles[:, None, None]
    with torch.no_grad(), disable_quantization([layer]):
        target = layer(x)
    before = error(layer, x, target)
    ((scale, shift),) = choose_input_scales([layer], lambda: layer(x))
    assert torch.equal(shift.flatten().sign(), x.mean((0, 2, 3)).sign())
    if not padding:  # a range has to hold the padding too
        assert (shift.flatten() - middles).abs().max() < 0.2
    set_input_scales([layer], [(scale, shift)])
    with torch.no_grad(), disable_quantization([layer]):
        torch.testing.assert_close(layer(x), target, atol=1e-5, rtol=1e-5)
    assert error(layer, x, target) < 0.5 * before


def test_padded_inputs_of_8_bits_are_not_shifted():
    layer, x = make_layer(8, padding=1), make_input()
    ((scale, shift),) = choose_input_scales([layer], lambda: layer(x + 4.0))
    assert (scale < 1).any()
    assert not shift.any()


def test_channels_that_are_often_zero_keep_zero_on_the_grid():
    layer, x = make_layer(4, padding=0), make_input(torch.ones(6))
    x += 4.0
    x[0, :3] = 0.0  # as the recurrent state before the first frame
    ((_, shift),) = choose_input_scales([layer], lambda: layer(x))
    assert not shift[:3].any()
    assert (shift[3:] - 4.0).abs().max() < 0.5


def test_channels_alike_are_left_alone():
    layer, x = make_layer(), make_input(torch.ones(6)).repeat(1, 1, 4, 4)
    x[..., 0, 0] = 1.0  # the samples' own ranges differ
    assert choose_input_scales([layer], lambda: layer(x)) == [None]


def test_a_wide_layer_is_judged_by_evenly_spread_outputs(monkeypatch):
    monkeypatch.setattr(scale_search, "_OUTPUTS", 6)
    wide, narrow, x = make_layer(4, outputs=12), make_layer(4, outputs=6), make_input()
    with torch.no_grad():
        narrow.weight[:, :2] *= 0.01
        wide.weight[::2] = narrow.weight
        wide.weight[1::2, 2:] = 0.0  # these outputs would gain nothing from scales
    expected = choose_input_scales([narrow], lambda: narrow(x))
    assert expected != [None]
    torch.testing.assert_close(choose_input_scales([wide], lambda: wide(x)), expected)


def test_a_layer_that_is_called_for_maps_of_two_sizes():
    layer, x = make_layer(), make_input()

    def run():
        layer(x)
        layer(x[:, :, ::2, ::2])

    assert choose_input_scales([layer], run)[0].scale.flatten()[2] < 1


@pytest.mark.parametrize("value", [0.0, 3.0])
def test_an_input_that_is_constant(value):
    layer, x = make_layer(padding=0), torch.full((2, 6, 9, 10), value)
    with torch.no_grad(), disable_quantization([layer]):
        target = layer(x)
    scales = choose_input_scales([layer], lambda: layer(x))
    set_input_scales([layer], scales)
    assert error(layer, x, target) < 1e-4


@pytest.mark.parametrize(("bits", "solved"), [(4, False), (8, False), (8, True)])
def test_one_grid_of_a_depthwise_layer_then_suits_each_channel(bits, solved):
    layer, x = make_layer(bits, groups=6, outputs=6), make_input()
    with torch.no_grad(), disable_quantization([layer]):
        target = layer(x)

    def relative_error(layer):
        return (errors(layer, x, target) / target.var((0, 2, 3))).max()

    before = relative_error(layer)
    scales = choose_input_scales([layer], lambda: layer(x), solved=solved)
    set_input_scales([layer], scales)
    with torch.no_grad(), disable_quantization([layer]):
        torch.testing.assert_close(layer(x), target, atol=1e-5, rtol=1e-5)
    assert relative_error(layer) < 0.1 * before
    per_channel = make_layer(bits, groups=6, granularity="per_channel", outputs=6)
    assert relative_error(layer) < 2 * relative_error(per_channel)


def test_layers_with_a_grid_for_each_channel_have_no_scale():
    x = make_input()
    for layer in (make_layer(groups=6), make_layer(granularity="per_channel")):
        assert layer.input_scale is None
        with pytest.raises(RuntimeError, match="layer with one grid"):
            layer.scale_input_(torch.ones(6, 1, 1), torch.zeros(6, 1, 1))
        assert choose_input_scales([layer], partial(layer, x)) == [None]


@pytest.mark.parametrize("bits", [4, 6, 8])
def test_a_solved_linear_layer_gets_the_scales_of_the_same_convolution(bits):
    plain, x = nn.Linear(6, 12), make_input()[:1]
    conv = nn.Conv2d(6, 12, 1)
    conv.load_state_dict({"weight": plain.weight[..., None, None], "bias": plain.bias})
    specs = QuantSpec(bits, "symmetric", "per_channel"), QuantSpec(bits, "affine")
    layers = QuantizedLinear(plain, *specs), QuantizedConv2d(conv, *specs)
    for layer, inputs in zip(layers, (x.movedim(1, -1), x), strict=True):
        scales = choose_input_scales([layer], partial(layer, inputs), solved=True)
        set_input_scales([layer], scales)
    assert layers[0].scales_input
    torch.testing.assert_close(*(layer.input_scale.flatten() for layer in layers))


@pytest.mark.parametrize("rounding", [AdaRound, LearnedCodes])
def test_learned_roundings_begin_again_in_the_same_parameters(rounding):
    layer = make_layer(4)
    grid = layer.weight_quantizer.grid
    layer.weight_quantizer.rounding = rounding.from_float(layer.weight, grid)
    before = list(layer.weight_quantizer.parameters())
    layer.scale_input_(torch.full((6, 1, 1), 0.25), torch.zeros(6, 1, 1))
    after = list(layer.weight_quantizer.parameters())
    assert [id(parameter) for parameter in after] == [id(parameter) for parameter in before]
    fresh = WeightQuantizer(layer.weight, layer.weight_quantizer.spec)
    fresh.rounding = rounding.from_float(layer.weight, fresh.grid)
    state = layer.weight_quantizer.state_dict()
    for name, value in fresh.state_dict().items():
        assert torch.equal(value, state[name])


@pytest.mark.parametrize("shifts", [0.0, 0.3])
def test_a_loaded_layer_scales_as_the_saved_one(shifts):
    layer, x = make_layer(), make_input()
    scale = torch.tensor([1, 1, 0.25, 0.25, 0.25, 0.25])[:, None, None]
    layer.scale_input_(scale, torch.arange(6.0)[:, None, None] * shifts)
    with torch.no_grad(), observing(layer.activation_quantizers):
        layer(x)
    loaded = make_layer()
    loaded.load_state_dict(layer.state_dict())
    layer.fix_()
    loaded.fix_()
    with torch.no_grad():
        assert torch.equal(loaded(x), layer(x))
        padded = (F.pad(x, (1, 1, 1, 1)) - layer.input_shift) / layer.input_scale
        quantized = layer.input_quantizer(padded) * layer.input_scale + layer.input_shift
        plain = layer.to_float()
        plain.padding = (0, 0)
        torch.testing.assert_close(plain(quantized), layer(x), atol=1e-3, rtol=1e-4)


def test_processes_look_at_layers_of_their_own():
    layers = [make_layer(padding=0) for _ in range(3)]
    x = make_input()

    def choose(share=lambda work: work):
        return choose_input_scales(layers, lambda: [layer(x) for layer in layers], share)

    scales = choose()
    odd_scales = choose(lambda work: work[1::2])
    assert len(scales) == 3
    assert len(odd_scales) == 1
    assert torch.equal(odd_scales[0].scale, scales[1].scale)


def test_compared_frames_are_of_one_size_and_spread_over_all_calls(monkeypatch):
    monkeypatch.setattr(scale_search, "_MOST_FRAMES", 4)
    inputs = scale_search.ObservedInputs()
    for call in range(16):
        inputs.add(torch.full((1 + call % 3, 2, 4, 4), float(call)))
    inputs.add(torch.zeros(1, 2, 2, 4))
    assert [int(frame.max()) for frame in inputs.frames] == [0, 4, 8, 12]


@torch.no_grad()
def test_a_layer_that_is_scaled_twice_computes_the_same():
    layer, x = make_layer(), make_input(torch.ones(6))
    with disable_quantization([layer]):
        target = layer(x)
        for factor in (0.5, 4.0):
            scale = torch.full_like(layer.input_scale, factor)
            set_input_scales([layer], [(scale, scale / 8)])
            torch.testing.assert_close(layer(x), target)


def test_before_solving_at_four_bits_each_channel_gets_nearly_the_same_range():
    layer = make_layer(bits=4)
    x = make_input(torch.tensor([40.0, 20, 10, 5, 2, 0])).repeat(8, 1, 1, 1)
    x[:, 0].abs_()
    ((scale, shift),) = choose_input_scales([layer], lambda: layer(x), solved=True)
    scaled = (x - shift) / scale
    low, high = scaled[:, :5].amin((0, 2, 3)), scaled[:, :5].amax((0, 2, 3))
    assert low.abs().max() < 0.15 * high.max()
    assert high.min() > 0.7 * high.max()
    assert not scaled[:, 5].any(), "a constant channel"
