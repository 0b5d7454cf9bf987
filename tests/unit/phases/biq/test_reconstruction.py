import numpy as np
import pytest
import torch
from reference.quantizers import round_ste
from small_network import make_batch, make_network

from ptq4vm.calibration.activation_cache import ActivationCache
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import block_layers, quantize_network, run_block, run_blocks
from ptq4vm.phases.biq.method import (
    BlockReconstruction,
    ReconstructionSettings,
    find_ranges,
    prepare_layers,
    reconstruct_block,
)
from ptq4vm.phases.losses import layerwise_loss
from ptq4vm.phases.optimizers import make_optimizer, scale_groups, set_learning_rates
from ptq4vm.quantizers import (
    ROUNDINGS,
    AdaRound,
    LearnedScaleFakeQuantize,
    NearestRounding,
    QConfig,
    QuantSpec,
    Rounding,
    fake_quantize,
    rectified_sigmoid,
)

QCONFIG = QConfig("W3A8", first_last_bits=3, range_method="minmax")


def quantized_block(name):
    """Return the first layer of a block of the quantized tiny network, and the block's arguments.

    The arguments are those of `reconstruct_block`: block, network, inputs and targets.
    """
    teacher = make_network()
    batch = make_batch(teacher, batch=4)
    values, states = run_blocks(teacher.blocks(), {"src": batch.src}, batch.first_state)
    network = quantize_network(teacher, QCONFIG)
    block = next(block for block in network.blocks() if block.name == name)
    inputs = [values[value_name] for value_name in block.inputs]
    targets = [values[value_name] for value_name in block.outputs]
    if block.state is not None:
        targets.append(states[block.state])
    layer = network.get_submodule(block_layers(network, block)[0])
    return layer, (block, network, inputs, targets)


@pytest.mark.parametrize(("name", "batch_size"), [("encoder", None), ("recurrent", 2), ("head", 2)])
@pytest.mark.slow
def test_learning_lowers_the_loss_of_a_block_below_that_of_nearest_rounding(name, batch_size):
    layer, (block, network, inputs, targets) = quantized_block(name)
    steps_done = []
    report = reconstruct_block(
        block,
        network,
        inputs,
        targets,
        ReconstructionSettings(rounding_lr=0.05, drop_prob=0.5),
        float_inputs=inputs,
        steps=150,
        batch_size=batch_size,
        on_step=steps_done.append,
    )
    assert report.hard < 0.8 * report.nearest
    assert report.soft == pytest.approx(report.hard, rel=0.25)
    assert steps_done == list(range(1, 151))
    assert layer.weight_quantizer.rounding.hard
    codes = layer.weight_quantizer.codes(layer.weight)
    assert torch.equal(codes, codes.round())


@pytest.mark.parametrize("name", ["encoder", "recurrent", "head"])
def test_codes_learn_straight_through_their_rounding(name):
    layer, arguments = quantized_block(name)
    settings = ReconstructionSettings(rounding="codes", rounding_lr=0.01, drop_prob=0.0)
    report = reconstruct_block(*arguments, settings, steps=50)
    assert report.hard < 0.8 * report.nearest
    assert report.soft == report.hard  # never between two codes
    codes = layer.weight_quantizer.codes(layer.weight)
    grid = layer.weight_quantizer.grid
    assert torch.equal(codes, codes.round())
    nearest = NearestRounding().codes(layer.weight, grid)
    assert 0 < (codes - nearest).abs().max() <= 1
    assert not codes.gt(grid.quant_max).any()


class LearnedOffsets(Rounding):
    """Rounds to nearest, each weight after a learned offset."""

    def __init__(self, weight, grid):
        super().__init__()
        self.offsets = torch.nn.Parameter(torch.zeros_like(weight))

    def penalty(self, beta):
        return self.offsets.square().sum()

    def codes(self, weight, grid):
        codes = round_ste(weight / grid.scale + self.offsets) + grid.zero_point
        return codes.clamp(grid.quant_min, grid.quant_max)


@pytest.mark.filterwarnings("ignore:rounding_weight")
def test_a_new_rounding_is_a_class_and_a_name(monkeypatch):
    monkeypatch.setitem(ROUNDINGS, "codes", LearnedOffsets)
    sizes = []
    for weight in (0.01, 0.1):
        layer, arguments = quantized_block("encoder")
        settings = ReconstructionSettings(rounding="codes", drop_prob=0.0, rounding_weight=weight)
        report = reconstruct_block(*arguments, settings, steps=50)
        assert report.hard < 0.95 * report.nearest
        sizes.append(layer.weight_quantizer.rounding.offsets.abs().mean())
    assert sizes[1] < 0.5 * sizes[0]  # by the penalty


def test_an_unknown_rounding_is_refused():
    with pytest.raises(PTQ4VMError, match=r"rounding .*adaround, codes.*'floor'"):
        ReconstructionSettings(rounding="floor")


def test_gamma_and_beta_lower_the_loss_and_are_absorbed():
    losses = []
    for affine_lr in (0.0, 0.01):
        layer, arguments = quantized_block("head")
        settings = ReconstructionSettings(rounding="codes", drop_prob=0.0, affine_lr=affine_lr)
        report = reconstruct_block(*arguments, settings, steps=50)
        losses.append(report.hard)
    assert losses[1] < 0.95 * losses[0]
    assert layer.affine.log_scale.abs().min() > 0
    block, _, inputs, _ = arguments
    with torch.no_grad():
        learned = run_block(block, inputs)
        layer.fix_()
        layer.absorb_affine_()
        absorbed = run_block(block, inputs)
    for output, expected in zip(absorbed, learned, strict=True):
        torch.testing.assert_close(output, expected, atol=1e-5, rtol=1e-4)


def test_only_codes_decay_their_learning_rate():
    for rounding, expected in (("adaround", 0.5), ("codes", 0.25)):
        layer, _ = quantized_block("encoder")
        settings = ReconstructionSettings(rounding=rounding, rounding_lr=0.5, scale_lr=0.1)
        prepare_layers([layer], settings)
        optimizer = make_optimizer([layer], settings)
        set_learning_rates(optimizer, [layer], settings, 0.5)
        rates = {group["name"]: group["lr"] for group in optimizer.param_groups}
        assert rates == {"rounding": pytest.approx(expected), "scales": pytest.approx(0.05)}


def test_the_rate_of_a_scale_moves_it_by_as_much_whatever_its_size():
    lr = 1e-4
    for size in (0.02, 4.0):
        layer, _ = quantized_block("encoder")
        layer.input_quantizer.set_qparams(torch.tensor([size]), torch.zeros(1))
        settings = ReconstructionSettings(scale_lr=lr, absolute_scales=True)
        prepare_layers([layer], settings)
        optimizer = make_optimizer([layer], settings)
        set_learning_rates(optimizer, [layer], settings, 0.0)
        layer.input_quantizer.scale.sum().backward()
        optimizer.step()  # Adam's first step is the learning rate
        assert layer.input_quantizer.scale.item() == pytest.approx(size - lr, abs=0.01 * lr)


def test_a_silent_channel_does_not_raise_the_rate_of_the_other_scales():
    quantizer = LearnedScaleFakeQuantize(QuantSpec(8, granularity="per_channel"), channels=2)
    quantizer.set_qparams(torch.tensor([0.05, 1e-4]), torch.zeros(2))
    optimizer = torch.optim.Adam(scale_groups([quantizer], lr=1e-4, absolute=True))
    quantizer.scale.sum().backward()
    optimizer.step()
    assert quantizer.scale[0].item() == pytest.approx(0.05 - 1e-4, abs=1e-6)


def test_a_block_is_reconstructed_by_one_process_alone(monkeypatch):
    """Check that processes may take a block each: they wait for no other."""
    monkeypatch.setattr("ptq4vm.utils.distributed.gather", None)
    _, arguments = quantized_block("encoder")
    reconstruct_block(*arguments, ReconstructionSettings(scale_inputs=True), steps=1)


def test_nothing_is_learned_by_rounding_to_nearest():
    layer, arguments = quantized_block("recurrent")
    settings = ReconstructionSettings(learn_rounding=False, learn_scales=False)
    report = reconstruct_block(*arguments, settings)
    assert report.nearest == report.soft == report.hard > 0
    assert isinstance(layer.weight_quantizer.rounding, NearestRounding)


def test_scales_alone_and_roundings_alone_are_learned():
    for turned_off in ("learn_rounding", "learn_scales"):
        layer, arguments = quantized_block("recurrent")
        settings = ReconstructionSettings(**{turned_off: False}, scale_lr=1e-2, drop_prob=0.0)
        quantizer = layer.input_quantizer
        log_scales = []

        def record_scale(step, quantizer=quantizer, log_scales=log_scales):
            log_scales.append(quantizer.log_scale.item())

        report = reconstruct_block(*arguments, settings, steps=20, on_step=record_scale)
        learned_scale = log_scales[0] != log_scales[-1]
        learned_rounding = isinstance(layer.weight_quantizer.rounding, AdaRound)
        assert learned_scale == (turned_off == "learn_rounding")
        assert learned_rounding == (turned_off == "learn_scales")
        assert report.soft < report.nearest


@pytest.mark.parametrize("progress", [0.1, 1.0])
def test_a_step_has_the_loss_of_the_formula(progress):
    layer, (block, network, inputs, targets) = quantized_block("encoder")
    settings = ReconstructionSettings(drop_prob=0.0, rounding_weight=0.3)
    prepare_layers([layer], settings)
    find_ranges([layer], lambda: run_block(block, inputs))
    with torch.no_grad():
        layer.weight_quantizer.rounding.v += 0.5

    cache = ActivationCache.at(block, network, [layer], inputs, None, targets)
    losses = BlockReconstruction(block, cache, settings).losses(slice(None), progress)

    grid = layer.weight_quantizer.grid
    scale, zero_point = grid.scale.numpy(), grid.zero_point.numpy()
    h = rectified_sigmoid(layer.weight_quantizer.rounding.v.detach()).numpy()
    codes = np.floor(layer.weight.numpy() / scale) + h + zero_point
    weight = (codes.clip(grid.quant_min, grid.quant_max) - zero_point) * scale

    quantizer = layer.input_quantizer
    x = fake_quantize(inputs[0].flatten(0, 1), quantizer.scale, quantizer.zero_point, 0, 255)
    y = torch.nn.functional.conv2d(x, torch.from_numpy(weight), layer.bias, 2, 1).relu()
    error = (y - targets[0].flatten(0, 1)).square().sum(1).mean()
    assert losses.reconstruction.item() == pytest.approx(error.item(), rel=1e-4)
    if progress < settings.warmup:
        assert losses.rounding is None
        assert losses.total is losses.reconstruction
    else:  # β = 2
        expected = (1 - np.abs(2 * h - 1) ** 2).sum()
        assert losses.rounding.item() == pytest.approx(expected, rel=1e-4)
        total = losses.reconstruction.item() + 0.3 * expected
        assert losses.total.item() == pytest.approx(total, rel=1e-4)


def test_quantized_inputs_are_mixed_with_float_ones():
    block_inputs = []

    class Noting(BlockReconstruction):
        def loss(self, inputs, index):
            block_inputs.append(inputs[0])
            return inputs[0].sum()

    _, (block, network, _, targets) = quantized_block("encoder")
    settings = ReconstructionSettings(learn_rounding=False, drop_prob=0.25)
    quantized = torch.zeros(4, 3, 8, 10, 10)
    for floats in ([torch.ones_like(quantized)], None):
        cache = ActivationCache.at(block, network, [], [quantized], floats, targets)
        Noting(block, cache, settings).losses(slice(None), 0.5)
    mixed, unmixed = block_inputs
    assert mixed.unique().tolist() == [0.0, 1.0]
    assert mixed.mean().item() == pytest.approx(0.25, abs=0.03)
    assert not unmixed.any()


def test_layerwise_losses_have_no_gradient_between_layers():
    torch.manual_seed(0)
    first, second, float_first, float_second = (torch.nn.Conv2d(3, 3, 1) for _ in range(4))
    x = torch.rand(2, 3, 4, 4)
    loss = layerwise_loss(
        [first, second],
        [float_first, float_second],
        lambda: second(first(x)),
        lambda: float_second(float_first(x)),
    )
    loss.backward()

    def error(output, target):
        return (output - target).square().sum(1).mean()

    with torch.no_grad():
        target = float_first(x)
        second_error = error(second(first(x)), float_second(target))
    first_error = error(first(x), target)
    assert loss.item() == pytest.approx(first_error.item() + second_error.item())
    (gradient,) = torch.autograd.grad(first_error, first.weight)
    torch.testing.assert_close(first.weight.grad, gradient)


@pytest.mark.parametrize(
    ("settings", "setting"),
    [
        ({"rounding": "codes", "rounding_weight": 0.1}, "rounding_weight 0.1"),
        ({"rounding": "codes", "warmup": 0.5}, "warmup 0.5"),
        ({"learn_rounding": False, "affine_lr": 1e-3}, "affine_lr 0.001"),
    ],
)
def test_a_setting_without_effect_gives_a_warning(settings, setting):
    with pytest.warns(UserWarning, match=f"{setting} has no effect"):
        ReconstructionSettings(**settings)


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"rounding_weight": 0.1, "warmup": 0.5, "affine_lr": 1e-3},
        {"rounding": "codes", "rounding_weight": 0.01, "warmup": 0.2},  # as stored: the defaults
        {"learn_rounding": False, "learn_scales": False, "affine_lr": 1e-3},  # a row to nearest
    ],
)
def test_settings_that_belong_together_give_none(settings, recwarn):
    ReconstructionSettings(**settings)
    assert not recwarn.list


@pytest.mark.parametrize("learn_scales", [False, True])
def test_scales_are_learned_only_if_asked(learn_scales):
    layer, _ = quantized_block("head")
    prepare_layers([layer], ReconstructionSettings(learn_scales=learn_scales))
    learned = {quantizer.log_scale.requires_grad for quantizer in layer.activation_quantizers}
    assert learned == {learn_scales}


def test_the_loss_of_a_linear_layer_sums_over_its_features():
    torch.manual_seed(0)
    layer, original, x = torch.nn.Linear(3, 5), torch.nn.Linear(3, 5), torch.rand(2, 7, 3)
    loss = layerwise_loss([layer], [original], lambda: layer(x), lambda: original(x))
    torch.testing.assert_close(loss, (layer(x) - original(x)).square().sum(-1).mean())
