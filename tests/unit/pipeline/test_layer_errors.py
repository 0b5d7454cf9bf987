"""The ranking of a fitted model's layers, on models with a planted fault."""

import copy
import json
import math

import pytest
import tiny
import torch

from ptq4vm import QConfig
from ptq4vm.fitting.light import add_noise
from ptq4vm.graph import quantize_network, quantized_layers
from ptq4vm.pipeline.fit_sensitivity import choose_layers, next_options
from ptq4vm.pipeline.layer_errors import measure_layer_errors
from ptq4vm.quantizers import activation_quantizers, observing
from ptq4vm.types import MattingClip


@pytest.fixture
def teacher():
    torch.manual_seed(0)
    network = tiny.TinyMatting().eval().requires_grad_(False)
    for layer in (network.encoder[0], network.candidate[0]):
        layer.weight.mul_(4)  # so that camera noise changes alpha
    return network


@pytest.fixture
def clips():
    frames = torch.rand(3, 1, 2, 3, 16, 24, generator=torch.Generator().manual_seed(1))
    return [MattingClip(src, name=f"clip{number}") for number, src in enumerate(frames)]


def calibrate(teacher, clips, **settings):
    network = quantize_network(teacher, QConfig(range_method="minmax", **settings))
    with torch.no_grad(), observing(activation_quantizers(network)):
        for clip in clips:
            network.unroll(clip.src)
    return network


@pytest.mark.parametrize(("factor", "cause"), [(0.1, "clipping"), (30, "rounding")])
def test_a_wrong_grid_leads_with_its_cause(teacher, clips, factor, cause):
    network = calibrate(teacher, clips)
    network.candidate[0].input_quantizer.log_scale.data += math.log(factor)
    errors = measure_layer_errors(network, teacher, clips, count=2)
    worst = errors.ranked()[0]
    assert (worst.name, worst.cause) == ("candidate.0", cause)
    assert (worst.worst.clipped > 0.1) == (cause == "clipping")
    assert choose_layers(errors) == [worst]
    assert sum(layer.macs_share for layer in errors.layers) == pytest.approx(1)


def test_an_error_is_that_of_the_float_model_with_one_quantized_layer(teacher, clips):
    network = calibrate(teacher, clips, bits="W4A4")
    errors = measure_layer_errors(network, teacher, clips, count=1)
    mixed = copy.deepcopy(teacher)
    mixed.gate[0] = network.gate[0]

    def times_noise(model, src):
        target = teacher.unroll(src).pha
        noise = (teacher.unroll(add_noise(src, 0)).pha - target).abs().mean()
        return float((model.unroll(src).pha - target).abs().mean().detach() / noise)

    worst = max(clips, key=lambda clip: times_noise(network, clip.src))
    whole = pytest.approx(times_noise(network, worst.src), rel=1e-3)
    assert errors.clips["as filmed"] == {worst.name: whole}
    gate = next(layer for layer in errors.layers if layer.name == "gate.0")
    assert gate.lights["as filmed"].error == pytest.approx(times_noise(mixed, worst.src), rel=1e-3)


def test_a_fused_function_runs_once(teacher, clips):
    network = calibrate(teacher, clips, placement="paper")
    errors = measure_layer_errors(network, teacher, clips, count=1)
    (whole,) = errors.clips["as filmed"].values()
    assert max(layer.lights["as filmed"].error for layer in errors.layers) < 1.5 * whole


def test_the_weights_of_a_retrained_layer_are_no_error(teacher, clips):
    network = calibrate(teacher, clips)
    quantized_layers(network)["candidate.0"].weight.neg_()
    errors = []
    for retrained in ([], ["candidate.0"]):
        layers = measure_layer_errors(network, teacher, clips, 1, retrained).layers
        errors.append(layers[2].worst.error)
    assert errors[0] > 10 * errors[1]


def test_few_bits_get_more_and_eight_bits_get_float(teacher, clips):
    network = calibrate(teacher, clips, bits="W4A8", layer_bits={"gate": "W8A8"})
    options = next_options(network, ["gate.0", "candidate.0"])
    values = dict(zip(options[::2], map(json.loads, options[1::2]), strict=True))
    assert values == {
        "--model.qconfig.layer_bits": {"candidate.0": "W8A8"},
        "--model.qconfig.ignored_modules+": ["gate.0"],
    }
