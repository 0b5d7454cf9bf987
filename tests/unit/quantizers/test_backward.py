"""Tests of hand-written backward passes against autograd on the plain formulas."""

import pytest
import torch
import torch.nn.functional as F
from pretend_device import pretend_gpus
from reference.quantizers import (
    plain_affine_conv2d,
    plain_fake_quantize,
    plain_rounding_regularizer,
)

from ptq4vm.quantizers import (
    AdaRound,
    ConvGeometry,
    LearnedScaleFakeQuantize,
    QuantizedConv2d,
    QuantizedLinear,
    QuantSpec,
    affine_conv2d,
    cached_weights,
    conv2d,
    dropping,
    fake_quantize,
    inverse_rectified_sigmoid,
    observing,
    random_mask,
    rounding_regularizer,
)

GEOMETRIES = {
    "dense": ((8, 4, 3, 3), ConvGeometry((1, 1), (1, 1), (1, 1), 1)),
    "pointwise": ((8, 4, 1, 1), ConvGeometry((1, 1), (0, 0), (1, 1), 1)),
    "strided": ((8, 4, 3, 3), ConvGeometry((2, 2), (1, 1), (1, 1), 1)),
    "depthwise": ((4, 1, 5, 5), ConvGeometry((1, 1), (2, 2), (1, 1), 4)),
    "depthwise strided": ((4, 1, 5, 5), ConvGeometry((2, 2), (2, 2), (1, 1), 4)),
    "depthwise dilated": ((4, 1, 5, 5), ConvGeometry((1, 1), (4, 4), (2, 2), 4)),
    "depthwise dilated, other padding": ((4, 1, 3, 5), ConvGeometry((1, 1), (1, 3), (1, 2), 4)),
    "depthwise dilated, padded beyond": ((4, 1, 3, 3), ConvGeometry((1, 1), (5, 5), (2, 2), 4)),
    "dilated": ((8, 4, 3, 3), ConvGeometry((1, 1), (2, 2), (2, 2), 1)),
    "dilated, pairs of inputs": ((2, 2, 3, 3), ConvGeometry((1, 1), (2, 2), (2, 2), 2)),
}


@pytest.fixture(params=[None, 16], ids=["whole", "in pieces"])
def _piece(request, monkeypatch):
    if request.param is not None:
        monkeypatch.setattr("ptq4vm.quantizers.fast._CHUNK_SIZE", request.param)


def assert_alike(ours, plain, inputs, layout=torch.preserve_format):
    """Compare two results, and the gradients of inputs for one random gradient of the results."""
    torch.testing.assert_close(ours, plain)
    generator = torch.Generator().manual_seed(3)
    gradient = torch.randn(plain.shape, generator=generator, dtype=plain.dtype)
    gradient_in_layout = torch.empty_like(ours, memory_format=layout).copy_(gradient)
    input_gradients = torch.autograd.grad(ours, inputs, gradient_in_layout)
    expected_gradients = torch.autograd.grad(plain, inputs, gradient)
    torch.testing.assert_close(input_gradients, expected_gradients)


def draw(*shapes):
    generator = torch.Generator().manual_seed(0)
    return [
        torch.randn(shape, generator=generator, dtype=torch.float64).requires_grad_()
        for shape in shapes
    ]


@pytest.mark.usefixtures("_piece")
@pytest.mark.parametrize(
    ("low", "high", "zero_point"), [(0, 15, 0.0), (0, 15, 15.0), (0, 255, 99.0), (-8, 7, 0.0)]
)
@pytest.mark.parametrize("memory_format", [torch.contiguous_format, torch.channels_last])
@pytest.mark.parametrize("drops", [False, True])
def test_fake_quantize_has_the_gradients_of_its_formula(
    low, high, zero_point, memory_format, drops
):
    x = (draw((2, 5, 6, 7))[0].detach() * 3).contiguous(memory_format=memory_format)
    # Ties, and values on both bounds, half a step and one step beyond them.
    edges = torch.tensor([low, high, low - 0.5, high + 0.5, low - 1, high + 1, 0.5, 1.5])
    x[0, 0, :2, :4] = (edges.view(2, 4) - zero_point) * 0.25
    x.requires_grad_()
    scale = torch.tensor([0.25], dtype=x.dtype, requires_grad=True)
    zero = torch.tensor([zero_point], dtype=x.dtype, requires_grad=True)
    keep = random_mask(x, 0.5) if drops else None
    arguments = (x, scale, zero, low, high, keep)
    for layout in (torch.preserve_format, torch.contiguous_format):
        ours = fake_quantize(*arguments)
        plain = plain_fake_quantize(*arguments)
        assert_alike(ours, plain, (x, scale, zero), layout)
    if drops:
        assert torch.equal(fake_quantize(*arguments)[~keep], x[~keep])


def test_fake_quantize_with_one_scale_a_channel():
    x, scale, zero = draw((2, 3, 4, 4), (1, 3, 1, 1), (1, 3, 1, 1))
    scale.data.abs_().mul_(0.1).add_(0.05)
    zero.data.round_().add_(5)
    ours = fake_quantize(x, scale, zero, 0, 15)
    plain = plain_fake_quantize(x, scale, zero, 0, 15)
    assert_alike(ours, plain, (x, scale, zero))


@pytest.mark.parametrize("shape", [(1,), (3, 1, 1)])
def test_fake_quantize_has_the_same_values_and_gradients_on_a_gpu(shape):
    def differentiate(device):
        x = torch.arange(-24.0, 36.0).view(1, 3, 4, 5) / 8  # ties, and values beyond both bounds
        tensors = (x, torch.full(shape, 0.25), torch.full(shape, 5.0))
        inputs = [tensor.to(device).requires_grad_() for tensor in tensors]
        x_hat = fake_quantize(*inputs, 0, 15)
        x_hat.square().sum().backward()
        return [x_hat.cpu(), *(tensor.grad.cpu() for tensor in inputs)]

    with pretend_gpus():
        on_gpu = differentiate("cuda")
    torch.testing.assert_close(on_gpu, differentiate("cpu"), rtol=0, atol=0)


@pytest.mark.parametrize("share", [0.0, 0.2, 0.5, 1.0])
def test_random_mask_has_its_share_and_layout(share):
    torch.manual_seed(0)
    like = torch.empty(3, 7, 41, 53).to(memory_format=torch.channels_last)
    mask = random_mask(like, share)
    assert (mask.dtype, mask.shape, mask.stride()) == (torch.bool, like.shape, like.stride())
    assert mask.float().mean().item() == pytest.approx(share, abs=0.01)
    assert bool(mask.all()) == (share == 1.0)
    torch.manual_seed(0)
    assert torch.equal(mask, random_mask(like, share))


def test_neighbours_of_a_random_mask_are_independent():
    torch.manual_seed(0)
    mask = random_mask(torch.empty(400_000), 0.5).float()
    for distance in range(1, 9):
        both_true = mask[distance:] * mask[:-distance]
        assert both_true.mean().item() == pytest.approx(0.25, abs=0.005)
    assert mask.view(-1, 4).mean(0).tolist() == pytest.approx([0.5] * 4, abs=0.01)


def test_dropping_within_the_quantizer_keeps_zero_gradient_of_scale_where_all_is_dropped():
    quantizer = LearnedScaleFakeQuantize(QuantSpec(4))
    x = torch.randn(100, requires_grad=True)
    with observing([quantizer]):
        quantizer(x)
    with dropping([quantizer], 1.0):
        y = quantizer(x * 5)
    y.sum().backward()
    assert quantizer.log_scale.grad.item() == quantizer.offset.grad.item() == 0.0
    assert x.grad.tolist() == [5.0] * 100


@pytest.mark.parametrize("name", GEOMETRIES)
def test_conv2d_has_torchs_gradients(name):
    shape, geometry = GEOMETRIES[name]
    x, weight, bias = draw((2, 4, 13, 12), shape, shape[:1])
    ours = conv2d(x, weight, bias, geometry)
    plain = F.conv2d(x, weight, bias, *geometry)
    assert_alike(ours, plain, (x, weight, bias))


@pytest.mark.parametrize("name", GEOMETRIES)
@pytest.mark.parametrize("per_channel", [True, False])
@pytest.mark.parametrize("scale_bias", [True, False])
def test_affine_conv2d_has_the_gradients_of_scaling_the_weight(name, per_channel, scale_bias):
    shape, geometry = GEOMETRIES[name]
    count = shape[0] if per_channel else 1
    x, weight, bias, log_scale, shift = draw((2, 4, 13, 12), shape, shape[:1], (count,), (count,))
    arguments = (x, weight.detach(), bias.detach(), log_scale, shift, geometry)
    ours = affine_conv2d(*arguments, scale_bias=scale_bias)
    plain = plain_affine_conv2d(*arguments, scale_bias=scale_bias)
    assert_alike(ours, plain, (x, log_scale, shift))


@pytest.mark.parametrize("beta", [20.0, 7.3, 2.0])
def test_rounding_regularizer_has_the_gradient_of_its_formula(beta):
    decided = inverse_rectified_sigmoid(torch.tensor([0.0, 1.0]).repeat(50))
    v = torch.cat([torch.linspace(-4, 4, 101), torch.tensor([-9.0, 9.0, 0.0]), decided])
    v.requires_grad_()
    assert_alike(rounding_regularizer(v, beta), plain_rounding_regularizer(v, beta), v)


@pytest.mark.parametrize("mode", ["soft", "nearest", "latent", "fixed"])
@pytest.mark.parametrize("affine", [True, False])
@pytest.mark.parametrize("linear", [True, False])
def test_prepared_weights_give_the_same_rollout(mode, affine, linear):
    torch.manual_seed(0)
    specs = QuantSpec(4, "symmetric"), QuantSpec(4)
    if linear:
        layer = QuantizedLinear(torch.nn.Linear(8, 8), *specs)
    else:
        layer = QuantizedConv2d(torch.nn.Conv2d(3, 3, 3, padding=1), *specs)
    x = torch.randn(1, 3, 8, 8)
    with observing(layer.activation_quantizers):
        layer(x)
    if mode == "soft":
        layer.weight_quantizer.rounding = AdaRound(layer.weight, layer.weight_quantizer.grid)
    floats = layer.weight.detach().clone()
    if mode in ("latent", "fixed"):
        layer.fix_()
    if mode == "latent":
        layer.weight_quantizer.start_latent(layer.weight, floats)
    if affine:
        layer.start_affine(per_channel=True)

    def rollout():
        layer.zero_grad(set_to_none=True)
        y = layer(layer(layer(x)))
        y.square().sum().backward()
        gradients = {name: parameter.grad for name, parameter in layer.named_parameters()}
        return y.detach(), {name: grad for name, grad in gradients.items() if grad is not None}

    plain, plain_gradients = rollout()
    with cached_weights([layer]):
        prepared, prepared_gradients = rollout()
    assert torch.equal(plain, prepared)
    torch.testing.assert_close(plain_gradients, prepared_gradients)
    assert ("weight_quantizer.rounding.v" in plain_gradients) == (mode == "soft")
    assert ("weight_quantizer.rounding.latent" in plain_gradients) == (mode == "latent")
    assert ({"affine.log_scale", "affine.shift"} <= set(plain_gradients)) == affine
    assert layer.cached_weight is None


def test_a_computed_kernel_with_one_output_channel_has_a_gradient():
    x = torch.rand(1, 32, 18, 32).contiguous(memory_format=torch.channels_last).requires_grad_()
    weight = torch.rand(1, 32, 3, 3, requires_grad=True)
    # The strides that a product with the scales of its channels gives it.
    computed = torch.empty_strided(weight.shape, (32, 1, 96, 32)).copy_(weight)
    output = conv2d(x, computed, None, ConvGeometry((1, 1), (1, 1), (1, 1), 1))
    expected = torch.nn.functional.conv2d(x, weight, padding=1)
    gradients = [torch.autograd.grad(y.sum(), weight)[0] for y in (output, expected)]
    torch.testing.assert_close(*gradients)
