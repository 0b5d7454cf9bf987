"""Layers after global pooling get ranges that hold in other light."""

import pytest
import tiny
import torch
from torch import nn
from torchvision.ops import SqueezeExcitation

from ptq4vm import BlockReconstructionModule, QConfig
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import partition, quantize_network, quantized_layers, run_block
from ptq4vm.phases.biq.method import ReconstructionSettings, reconstruct_block
from ptq4vm.quantizers.clipping import counting_clipped


def make_gated():
    torch.manual_seed(0)
    network = tiny.TinyMatting()
    network.encoder = nn.Sequential(nn.Conv2d(3, 8, 3, 2, 1), SqueezeExcitation(8, 8))
    return network.eval().requires_grad_(False)


def solve_encoder(src, headroom):
    teacher = make_gated()
    network = quantize_network(teacher, QConfig(range_method="minmax"))
    settings = ReconstructionSettings(rounding="solved", drop_prob=0.0, pooled_headroom=headroom)
    targets = run_block(teacher.blocks()[0], [src])
    reconstruct_block(partition(network)[0], network, [src], targets, settings, steps=0)
    return network


def test_only_the_gates_are_widened_and_they_stop_clipping():
    src = 0.4 * torch.rand(8, 1, 3, 16, 16, generator=torch.Generator().manual_seed(0))
    steps, clipped = [], []
    for headroom in (None, 2.0):
        encoder = solve_encoder(src, headroom).encoder
        layers = quantized_layers(encoder)
        steps.append(torch.cat([layer.input_quantizer.scale for layer in layers.values()]))
        with counting_clipped(layers) as counts:
            encoder(2 * src[:, 0])
        clipped.append(counts["1.fc1"].share)
    assert (steps[1] / steps[0]).tolist() == pytest.approx([1, 2, 2])
    assert clipped[0] > 0 == clipped[1]


@pytest.mark.parametrize(
    ("settings", "headroom"),
    [
        ({}, 2),
        ({"qconfig": "W4A8"}, 2),
        ({"qconfig": "W4A4"}, None),
        ({"rounding": "adaround"}, None),
        ({"qconfig": QConfig(ignored_modules=["encoder.1"])}, None),
    ],
)
def test_the_default_follows_the_method_and_the_layers(settings, headroom):
    phase = BlockReconstructionModule(make_gated(), **settings)
    assert phase.settings.pooled_headroom == phase.chosen["pooled_headroom"] == headroom


def test_a_value_without_effect_or_below_one_is_told():
    with pytest.warns(UserWarning, match="pooled_headroom has no effect"):
        BlockReconstructionModule(tiny.TinyMatting().eval(), pooled_headroom=3)
    with pytest.raises(PTQ4VMError, match="pooled_headroom"):
        ReconstructionSettings(pooled_headroom=0.5)
