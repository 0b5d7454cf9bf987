"""A network whose activations are huge in a corner of some scenes."""

import lightning.pytorch as L
import pytest
import torch
from forked import Forked, ranks
from jobs import QUIET, make_data, stress
from safetensors.torch import load, save_file
from torch import nn

from ptq4vm.calibration.activation_cache import ActivationCache
from ptq4vm.data.sources.base import ClipSource
from ptq4vm.graph import SequenceStore, partition, quantize_network, quantized_layers
from ptq4vm.models import from_module, registry
from ptq4vm.phases import BlockReconstructionModule
from ptq4vm.phases.biq.method import BlockReconstruction, ReconstructionSettings, prepare_layers
from ptq4vm.phases.solver.outliers import find_outlier_sequences
from ptq4vm.quantizers import QConfig
from ptq4vm.types import MattingClip
from ptq4vm.utils import distributed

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
def make_cache(monkeypatch):
    monkeypatch.setattr(registry, "_FACTORIES", dict(registry._FACTORIES))

    def make(saturates=True, bits="W8A8", loud=LOUD):
        torch.manual_seed(0)
        floats = from_module(Sure(saturates), SIZE, name="sure", own_size=True)
        network = quantize_network(floats, QConfig(bits, first_last_bits=int(bits[-1])))
        store = SequenceStore(None, 8)
        for side in ("float", "quantized"):
            store.keep(f"{side}/src", scenes(1, loud))
        layers = {partition(network)[0].name: [*quantized_layers(network).values()]}
        return ActivationCache(store, network, floats, layers, batch_size=8)

    return make


@torch.no_grad()
def solved_error(cache):
    block, *_ = partition(cache.networks["quantized"])
    settings = ReconstructionSettings(rounding="solved", scale_inputs=True)
    prepare_layers(cache.layers[block.name], settings)
    cache.advance_to(block)
    BlockReconstruction(block, cache, settings).begin()
    exact, solved = (network.unroll(scenes(2)).pha for network in cache.networks.values())
    return (exact - solved).abs().mean()


def test_values_that_alpha_does_not_need_set_no_grid(make_cache):
    cache = make_cache()
    cache.outlier_sequences = find_outlier_sequences(cache)
    assert [*cache.outlier_sequences.values()] == [LOUD]
    assert solved_error(cache) < solved_error(make_cache()) / 10


@pytest.mark.parametrize("options", [{"saturates": False}, {"loud": []}, {"bits": "W4A4"}])
def test_otherwise_all_sequences_are_kept(make_cache, options):
    assert find_outlier_sequences(make_cache(**options)) == {}


class Scenes(ClipSource):
    """The scenes in order, so that some processes get only loud ones."""

    names = tuple(f"scenes/{number}" for number in range(8))

    def num_frames(self, index):
        return 1

    def read(self, index, start, stop):
        return MattingClip(scenes(1)[index], name=self.names[index])

    def files(self, index, start, stop):
        return []

    def draw_order(self, generator):
        return list(range(8))


def fit_scenes(processes, sequences, bits):
    torch.manual_seed(0)
    floats = from_module(Sure(True), SIZE, name="sure", own_size=True)
    qconfig = QConfig(bits, first_last_bits=int(bits[-1]))
    settings = {"rounding": "solved", "scale_inputs": True, "drop_prob": 0.0}
    phase = BlockReconstructionModule(floats, qconfig=qconfig, **settings)
    size = {"height": 16, "width": 16, "seq_length": 1, "num_sequences": sequences}
    data = make_data("cache", source=Scenes(), augment=False, steps_per_epoch=2, **size)
    L.Trainer(**QUIET | {"devices": processes}).fit(phase, data)
    error = (floats.unroll(scenes(2)).pha - phase.network.unroll(scenes(2)).pha).abs().mean()
    scales = [layer.input_scale.flatten() for layer in quantized_layers(phase.network).values()]
    if distributed.rank() == 0:
        save_file({"error": error, "scales": torch.cat(scales)}, "result.safetensors")


@pytest.mark.slow
@pytest.mark.posix
@pytest.mark.parametrize(
    ("sequences", "bits"),
    [(7, "W8A8"), stress(8, "W8A8"), stress(4, "W8A8"), stress(4, "W6A6"), stress(5, "W4A4")],
)
def test_several_processes_decide_as_one_does(sequences, bits, tmp_path):
    results = []
    for count in (1, 2, 4):
        job = Forked(ranks, count, fit_scenes, count, sequences, bits, folder=tmp_path)
        _, errors = job.communicate()
        assert job.returncode == 0, errors
        results.append(load((tmp_path / "result.safetensors").read_bytes()))
    alone, *several = results
    assert bits != "W8A8" or alone["error"] < 0.01
    for result in several:
        assert result["error"] <= 1.2 * alone["error"]
        torch.testing.assert_close(result["scales"], alone["scales"])
