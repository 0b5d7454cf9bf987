import itertools
from dataclasses import replace

import numpy as np
import pytest
import torch
from tiny import TinyMatting

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import bits_label, network_cost, quantize_network
from ptq4vm.models import create_model
from ptq4vm.pipeline.bit_allocation import choose_bits
from ptq4vm.pipeline.sensitivity import LayerError, LayerSensitivity, Sensitivity
from ptq4vm.quantizers import QConfig

PRODUCT = {"W4A4": 16, "W3A4": 12, "W4A8": 32, "W8A8": 64}


def random_problem(seed, count=6):
    rng = np.random.default_rng(seed)
    layers = []
    for index in range(count):
        base = rng.gamma(0.5, 5.0, 2)
        factors = {"W4A4": 1, "W3A4": 1 + rng.random(), "W4A8": rng.random(), "W8A8": 0.1}
        errors = {bits: LayerError(*(base * factor)) for bits, factor in factors.items()}
        macs = int(rng.integers(50, 2000))
        layers.append(LayerSensitivity(f"layer{index}", macs, 10, None, errors))
    first = LayerSensitivity("first", 40, 10, "W8A8")
    last = LayerSensitivity("last", 20, 10, "W8A8")
    return Sensitivity((first, *layers, last))


def cost(sensitivity, bits):
    return sum(
        layer.macs * PRODUCT[layer.fixed or bits.get(layer.name, "W4A4")]
        for layer in sensitivity.layers
    )


def total_error(sensitivity, bits):
    """Add up MAD and dtSSD of all layers, each as a share of its sum at W4A4."""
    free = [layer for layer in sensitivity.layers if not layer.fixed]
    total = 0.0
    for metric in (0, 1):
        error = sum(layer.errors[bits.get(layer.name, "W4A4")][metric] for layer in free)
        total += error / sum(layer.errors["W4A4"][metric] for layer in free)
    return total


def brute_force(sensitivity, budget):
    """Compute the lowest error over all assignments within the budget."""
    names = [layer.name for layer in sensitivity.layers if not layer.fixed]
    limit = (1 + budget) * cost(sensitivity, {})
    errors = []
    for choice in itertools.product(PRODUCT, repeat=len(names)):
        bits = dict(zip(names, choice, strict=True))
        if cost(sensitivity, bits) <= limit:
            errors.append(total_error(sensitivity, bits))
    return min(errors)


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("budget", [0.0, 0.1, 0.6])
def test_choice_is_the_best_of_all_within_the_budget(seed, budget):
    sensitivity = random_problem(seed)
    chosen = choose_bits(sensitivity, budget=budget)
    assert cost(sensitivity, chosen) <= (1 + budget) * cost(sensitivity, {})
    assert set(chosen.values()) <= {"W3A4", "W4A8", "W8A8"}
    assert not {"first", "last"} & set(chosen)
    lowest_error = brute_force(sensitivity, budget)
    assert total_error(sensitivity, chosen) == pytest.approx(lowest_error, rel=1e-9)


def test_with_a_large_budget_every_layer_takes_its_best_bits():
    assert set(choose_bits(random_problem(0), budget=3.0).values()) == {"W8A8"}
    assert choose_bits(random_problem(0), candidates=[], budget=3.0) == {}
    assert choose_bits(random_problem(0), candidates=["w4a4"], budget=3.0) == {}


def test_bits_that_do_not_help_are_not_taken():
    errors = {"W4A4": LayerError(1.0, 1.0), "W8A8": LayerError(1.1, 1.1)}
    sensitivity = Sensitivity(
        (LayerSensitivity("a", 10, 10, None, errors), LayerSensitivity("b", 10, 10, None, errors))
    )
    assert choose_bits(sensitivity, candidates=["w8a8"], budget=3.0) == {}


def test_what_cannot_be_chosen_is_an_error():
    sensitivity = random_problem(0)
    with pytest.raises(PTQ4VMError, match=r"budget .*-0\.1"):
        choose_bits(sensitivity, budget=-0.1)
    with pytest.raises(PTQ4VMError, match=r"W6A6.*layer0"):
        choose_bits(sensitivity, candidates=["W6A6"], budget=0.5)


@pytest.mark.slow
def test_a_mixed_network_says_so():
    torch.manual_seed(0)
    network = create_model("rvm_mobilenetv3")
    plain = QConfig("W4A4", first_last_bits=4, range_method="minmax")
    mixed = replace(plain, layer_bits={"decoder.decode1.conv.0": "W4A8"})
    plain_cost = network_cost(quantize_network(network, plain), 64, 64)
    mixed_cost = network_cost(quantize_network(network, mixed), 64, 64)
    assert bits_label(plain, plain_cost) == "W4A4"
    # W4A8 adds the layer's MACs x 16 to Σ MACs x 4 x 4, so the ratio gives its share of the MACs.
    share = mixed_cost.bit_operations / plain_cost.bit_operations - 1
    activation_bits = 4 * (1 + share)
    assert mixed_cost.activation_bits == pytest.approx(activation_bits)
    assert bits_label(mixed, mixed_cost) == f"W4A4 mixed (4.0 bits/weight, A{activation_bits:.1f})"


@pytest.mark.parametrize(
    ("settings", "wide_bits", "label"),
    [
        ({"layer_bits": {"gate": "W8A8"}}, 8, "W4A8 mixed ({:.1f} bits/weight)"),
        ({"ignored_modules": ("gate",)}, 32, "W4A8 (1 layer in float)"),
    ],
)
def test_a_label_has_the_mean_bits_per_weight(settings, wide_bits, label):
    network = TinyMatting().eval()
    qconfig = QConfig("W4A8", first_last_bits=4, range_method="minmax", **settings)
    cost = network_cost(quantize_network(network, qconfig), 32, 48)
    sizes = {name: x.numel() for name, x in network.named_parameters() if x.dim() == 4}
    bits = sum(n * (wide_bits if name.startswith("gate") else 4) for name, n in sizes.items())
    mean = bits / sum(sizes.values())
    assert cost.weight_bits == pytest.approx(mean)
    assert bits_label(qconfig, cost) == label.format(mean)


@pytest.mark.parametrize(("small_layers", "is_mixed"), [(0.0, False), (1e-6, False), (0.6, True)])
def test_a_label_is_mixed_if_small_layers_really_keep_more_bits(small_layers, is_mixed):
    qconfig = QConfig("W4A8", range_method="minmax", small_layers=small_layers)
    cost = network_cost(quantize_network(TinyMatting().eval(), qconfig), 32, 48)
    assert ("mixed" in bits_label(qconfig, cost)) == is_mixed
