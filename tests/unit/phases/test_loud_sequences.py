"""A network whose activations are huge in a corner of some scenes."""

import pytest
import torch
from torch import nn

from ptq4vm.calibration.walk import BlockWalk
from ptq4vm.graph import SequenceStore, partition, quantize_network, quantized_layers
from ptq4vm.models import from_module, registry
from ptq4vm.phases.reconstruction import BlockReconstruction, ReconstructionSettings, prepare_layers
from ptq4vm.phases.solver.loud_sequences import find_loud_sequences
from ptq4vm.quantizers import QConfig

SIZE, LOUD = (16, 16), [1, 2, 5, 7]


class Sure(nn.Module):
    def __init__(self, saturates):
        super().__init__()
        self.saturates = saturates
        self.first, self.last = nn.Conv2d(3, 4, 1, bias=False), nn.Conv2d(4, 1, 1, bias=False)
        nn.init.uniform_(self.first.weight, 0.2, 0.5)
        nn.init.constant_(self.last.weight, 1.0)

    def forward(self, src):
        x = self.last(self.first(src) * (1 + 99 * (src[:, :1] > 0.95)))
        return (12 - 8 * x).sigmoid() if self.saturates else x / 600


def scenes(seed, loud=LOUD):
    src = 0.9 * torch.rand(8, 1, 3, *SIZE, generator=torch.Generator().manual_seed(seed))
    src[loud, ..., :2, :2] = 1
    return src


@pytest.fixture
def make_walk(monkeypatch):
    monkeypatch.setattr(registry, "_FACTORIES", dict(registry._FACTORIES))

    def make(saturates=True, bits="W8A8", loud=LOUD):
        torch.manual_seed(0)
        floats = from_module(Sure(saturates), SIZE, name="sure", own_size=True)
        network = quantize_network(floats, QConfig(bits, first_last_bits=int(bits[-1])))
        store = SequenceStore(None, 8)
        for side in ("float", "quantized"):
            store.keep(f"{side}/src", scenes(1, loud))
        layers = {partition(network)[0].name: [*quantized_layers(network).values()]}
        return BlockWalk(store, network, floats, layers, batch_size=8)

    return make


@torch.no_grad()
def solved_error(walk):
    block, *_ = partition(walk.networks["quantized"])
    settings = ReconstructionSettings(rounding="solved", scale_inputs=True)
    prepare_layers(walk.layers[block.name], settings)
    walk.reach(block)
    BlockReconstruction(block, walk, settings).begin()
    exact, solved = (network.unroll(scenes(2)).pha for network in walk.networks.values())
    return (exact - solved).abs().mean()


def test_values_that_alpha_does_not_need_set_no_grid(make_walk):
    walk = make_walk()
    walk.loud_sequences = find_loud_sequences(walk)
    assert [*walk.loud_sequences.values()] == [LOUD]
    assert solved_error(walk) < solved_error(make_walk()) / 10


@pytest.mark.parametrize("options", [{"saturates": False}, {"loud": []}, {"bits": "W4A4"}])
def test_otherwise_all_sequences_are_kept(make_walk, options):
    assert find_loud_sequences(make_walk(**options)) == {}
