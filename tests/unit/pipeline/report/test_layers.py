import numpy as np
import pytest
import tiny
import torch

from ptq4vm.graph import quantize_network, quantized_layers
from ptq4vm.pipeline.report.layers import describe_layers, learned_blocks, measure_signal
from ptq4vm.quantizers import QConfig, activation_quantizers, observing

SRC = torch.rand(2, 3, 32, 48, generator=torch.Generator().manual_seed(1))


@pytest.fixture
def floats():
    torch.manual_seed(0)
    return tiny.TinyMatting().eval()


def quantized(floats, bits="W8A8", **options):
    network = quantize_network(floats, QConfig(bits, range_method="minmax", **options))
    with torch.no_grad(), observing(activation_quantizers(network)):
        network.unroll(SRC[None])
    for layer in quantized_layers(network).values():
        layer.fix_()
    return network


def test_weights_and_output_of_the_first_layer_by_hand(floats):
    network = quantized(floats)
    layer = network.get_submodule("encoder.0")
    signal = measure_signal(floats, network, SRC)["encoder.0"]

    conv, norm = floats.encoder[:2]
    gain = norm.weight / (norm.running_var + norm.eps).sqrt()
    folded = (conv.weight * gain.reshape(-1, 1, 1, 1)).detach().double().numpy()
    noise = layer.weight.detach().double().numpy() - folded
    expected = 10 * np.log10((folded**2).sum() / (noise**2).sum())
    assert signal.weights == pytest.approx(expected, abs=1e-2)

    float_outputs, outputs = [], []
    norm.register_forward_hook(lambda _m, _x, y: float_outputs.append(y.double().numpy()))
    layer.register_forward_hook(lambda _m, _x, y: outputs.append(y.double().numpy()))
    with torch.no_grad():
        floats.unroll(SRC[None])
        network.unroll(SRC[None])
    float_output = np.concatenate(float_outputs)
    noise = np.concatenate(outputs) - float_output
    expected = 10 * np.log10((float_output**2).sum() / (noise**2).sum())
    assert signal.output == pytest.approx(expected, abs=1e-2)


def test_a_bit_is_worth_six_decibels(floats):
    eight_bits = measure_signal(floats, quantized(floats, "W8A8"), SRC)
    four_bits = measure_signal(floats, quantized(floats, "W4A8"), SRC)
    for name in ("gate.0", "candidate.0"):
        assert eight_bits[name].weights - four_bits[name].weights == pytest.approx(24, abs=2)
    assert eight_bits["head"].weights == four_bits["head"].weights


def test_what_global_calibration_scaled_is_no_noise(floats):
    plain, scaled = quantized(floats), quantized(floats)
    for layer in quantized_layers(scaled).values():
        layer.start_affine(per_channel=True)
        layer.affine.log_scale.data.fill_(0.05)
        layer.absorb_affine_()
    plain_signals = measure_signal(floats, plain, SRC)
    scaled_signals = measure_signal(floats, scaled, SRC)
    for name, signal in plain_signals.items():
        assert scaled_signals[name].weights == pytest.approx(signal.weights, abs=0.01)


def test_weights_of_a_layer_with_a_scaled_input_are_compared_with_those_scaled_alike(floats):
    """Weights take up the scales of their input's channels on purpose, which is no noise."""
    network = quantize_network(floats, QConfig("W8A8", range_method="minmax"))
    layer = network.get_submodule("gate.0")
    scale = torch.logspace(-1, 1, 16).reshape(16, 1, 1)
    layer.scale_input_(scale, torch.zeros_like(scale))
    with torch.no_grad(), observing(activation_quantizers(network)):
        network.unroll(SRC[None])
    for quantized_layer in quantized_layers(network).values():
        quantized_layer.fix_()
    signal = measure_signal(floats, network, SRC)["gate.0"]
    scaled = (floats.gate[0].weight.detach() * scale).double().numpy()
    step = np.abs(scaled).max((1, 2, 3), keepdims=True) / 127
    noise = np.rint(scaled / step) * step - scaled
    expected = 10 * np.log10((scaled**2).sum() / (noise**2).sum())
    assert signal.weights == pytest.approx(expected, abs=0.5)
    assert signal.weights > 30


@pytest.mark.parametrize("placement", ["full", "paper"])
def test_a_layer_that_took_the_next_function_along_is_compared_behind_it(floats, placement):
    signals = measure_signal(floats, quantized(floats, placement=placement), SRC)
    assert signals["encoder.0"].output > 20


def test_layers_are_described_as_they_are_executed(random_rvm):
    network = quantized(
        random_rvm, "W4A8", depthwise_granularity="per_channel", ignored_modules=("refiner", "aspp")
    )
    layers = describe_layers(network, 64, 96)
    assert len(layers) == 78
    assert (layers[0].name, layers[0].bits) == ("backbone.features.0.0", "W8A8")
    assert {layer.bits for layer in layers if layer.block == "aspp"} == {"float"}
    assert {layer.grids for layer in layers} == {"weight, input", "weight, input by channel", ""}
    assert sum(layer.share for layer in layers) == pytest.approx(1.0)
    assert {layer.block for layer in layers} - {"aspp"} == set(learned_blocks(network))
