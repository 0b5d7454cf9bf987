"""The published GAC against a plain implementation of its formulas."""

from pathlib import Path

import pytest
import tiny
import torch
import torch.nn.functional as F
from small_network import make_batch

from ptq4vm.graph import quantize_network, quantized_layers, run_blocks, save_quantized
from ptq4vm.graph.loading import fold_learned_
from ptq4vm.models import create_model
from ptq4vm.phases import GACModule
from ptq4vm.quantizers import QConfig, activation_quantizers, observing
from ptq4vm.utils.yaml_files import read_yaml

PUBLISHED = Path(__file__).parents[4] / "lightning_configs" / "published" / "gac.yaml"
LAYERS = ("encoder.0", "gate.0", "candidate.0", "head")


def published_gac(teacher, path, bits="W4A4", size=(6, 7)):
    qconfig = QConfig(bits, placement="deploy", range_method="minmax")
    network = quantize_network(teacher, qconfig)
    with torch.no_grad(), observing(activation_quantizers(network)):
        network.unroll(torch.rand(2, 3, 3, *size))
    for layer in quantized_layers(network).values():
        layer.fix_()
    fold_learned_(network)
    save_quantized(network, qconfig, path, {})
    return GACModule(path, teacher, **read_yaml(PUBLISHED)["model"]["init_args"])


@pytest.fixture
def teacher():
    torch.manual_seed(0)
    network = tiny.TinyMatting().eval().requires_grad_(False)
    network.encoder[1].bias.uniform_(0.1, 0.5)
    network.head.weight *= 40  # so that alpha leaves [0, 1]
    return network


def learned(phase):
    return {name: x for name, x in phase.network.named_parameters() if x.requires_grad}


def plain_loss(layers, batch, gamma, beta, scales):
    """Return MSE + 0.05 OFA of the tiny network. The flow is zero, so the warp changes nothing."""

    def convolve(name, x, stride=1):
        layer = layers[name]
        (quantizer,) = layer.activation_quantizers
        scale, zero = scales.get(name, quantizer.scale.detach()), quantizer.zero_point.detach()
        steps = x / scale
        codes = steps + (steps.round() - steps).detach() + zero
        low, high = quantizer.spec.quant_min, quantizer.spec.quant_max
        codes = torch.where(
            (low <= codes) & (codes <= high), codes, codes.detach().clamp(low, high)
        )
        return F.conv2d((codes - zero) * scale, layer.weight, layer.bias, stride, 1)

    (state,), alphas = batch.first_state, []
    for src in batch.src.unbind(1):
        features = (gamma * convolve("encoder.0", src, 2) + beta).relu()
        both = torch.cat([features, state], 1)
        gate = convolve("gate.0", both).sigmoid()
        state = (1 - gate) * state + gate * convolve("candidate.0", both).tanh()
        large = F.interpolate(state, size=src.shape[-2:], mode="bilinear")
        alphas.append(convolve("head", large)[:, 3:])
    unclamped = torch.stack(alphas, 1)
    assert 0.1 < ((unclamped < 0) | (unclamped > 1)).float().mean() < 0.9
    alpha = unclamped.clamp(0, 1)
    change = (alpha.diff(dim=1).abs() * batch.visible).sum((2, 3, 4)) / batch.visible.sum((2, 3, 4))
    return F.mse_loss(alpha, batch.pha) + 0.05 * change.mean()


def test_the_gradients_of_a_step_are_those_of_the_formulas(teacher, tmp_path):
    phase = published_gac(teacher, tmp_path / "start.safetensors")
    batch, layers = make_batch(teacher), quantized_layers(phase.network)
    values, states = run_blocks(phase.network.blocks(), {"src": batch.src}, batch.first_state)
    loss = sum(phase.losses(values, states, batch).values())
    loss.backward()

    # Only the encoder has a BatchNorm. The first and the last layer have 8 bits.
    gamma, beta = torch.ones(1, requires_grad=True), torch.zeros(1, requires_grad=True)
    quantizers = {name: layers[name].activation_quantizers[0] for name in LAYERS[1:3]}
    scales = {name: each.scale.detach().requires_grad_() for name, each in quantizers.items()}
    expected = plain_loss(layers, batch, gamma, beta, scales)
    expected.backward(inputs=[gamma, beta, *scales.values()])

    torch.testing.assert_close(loss, expected)
    affine = layers["encoder.0"].affine
    gradients = {affine.log_scale: gamma.grad, affine.shift: beta.grad}
    for name, quantizer in quantizers.items():  # ours is learned as a logarithm
        gradients[quantizer.log_scale] = scales[name].grad * scales[name].detach()
    assert set(learned(phase).values()) == gradients.keys()
    for parameter, gradient in gradients.items():
        assert gradient.abs() > 1e-6
        torch.testing.assert_close(parameter.grad, gradient, rtol=1e-3, atol=1e-7)


def test_at_8_bits_all_scales_learn(teacher, tmp_path):
    names = learned(published_gac(teacher, tmp_path / "start.safetensors", "W8A8"))
    assert sum(name.endswith("quantizer.log_scale") for name in names) == len(LAYERS)


@pytest.mark.slow
def test_rvm_has_gamma_and_beta_in_the_52_layers_with_batch_norm(tmp_path):
    teacher = create_model("rvm_mobilenetv3", weights="official")
    phase = published_gac(teacher, tmp_path / "start.safetensors", size=(32, 32))
    assert sum(name.endswith("affine.shift") for name in learned(phase)) == 52
