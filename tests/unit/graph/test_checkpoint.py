import copy
import dataclasses
import json
import pickle
import sys
from pathlib import Path

import pytest
import tiny
import torch
from safetensors.torch import load, save
from torch import nn

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import load_quantized, quantize_network, quantized_layers, save_quantized
from ptq4vm.graph.checkpoint import FORMAT_VERSION
from ptq4vm.graph.loading import fold_learned_
from ptq4vm.models import Block, create_model, register_model, registry
from ptq4vm.quantizers import QConfig, activation_quantizers, observing

STORED = Path(__file__).parents[2] / "data" / "earlier"
sys.path.insert(0, str(STORED))

import stored_network  # noqa: E402


@register_model("checked")
class Checked(stored_network.StoredNetwork):
    """The stored network with a depthwise convolution, and a linear layer for each pixel."""

    name = "checked"

    def __init__(self, downsample_ratio=1.0):
        super().__init__(downsample_ratio)
        self.encoder[3] = nn.Conv2d(4, 4, 3, 1, 1, groups=4, bias=False)
        self.mix = nn.Linear(4, 4)

    def blocks(self):
        def encode(src):
            pixels = self.encoder(src).movedim(1, 3)
            return (self.mix(pixels).movedim(3, 1),)

        encoder = Block("encoder", ("src",), ("f1",), encode, ("encoder", "mix"))
        return (encoder, *super().blocks()[1:])


SRC = torch.rand(1, 2, 3, 64, 64, generator=torch.Generator().manual_seed(0))


def calibrated(qconfig, prepare=lambda layers: None):
    """Return the network with random weights and ranges for SRC; ``prepare`` gets its layers."""
    torch.manual_seed(0)
    network = quantize_network(create_model("checked"), qconfig)
    prepare(quantized_layers(network))
    with torch.no_grad(), observing(activation_quantizers(network)):
        network.unroll(SRC)
    return network


def pha_of(network):
    with torch.no_grad():
        return network.unroll(SRC).pha


@pytest.fixture(scope="module", params=["W8A8", "W4A4"])
def quantized(request):
    qconfig = QConfig(request.param, range_method="minmax")
    network = calibrated(qconfig)
    for layer in quantized_layers(network).values():
        layer.start_affine(per_channel=True)
        layer.affine.log_scale.data.uniform_(-0.1, 0.1)
        layer.affine.shift.data.uniform_(-0.1, 0.1)
        layer.fix_()
    return network, qconfig


@pytest.fixture(scope="module")
def saved(quantized, tmp_path_factory):
    """Return the bytes of a checkpoint."""
    network, qconfig = copy.deepcopy(quantized)
    for layer in quantized_layers(network).values():
        layer.absorb_affine_()
    path = tmp_path_factory.mktemp("saved") / "q.safetensors"
    save_quantized(network, qconfig, path, {})
    return path.read_bytes()


@pytest.fixture
def opened(tmp_path):
    """Return a function that loads the bytes of a checkpoint."""

    def load_bytes(data):
        (tmp_path / "q.safetensors").write_bytes(data)
        return load_quantized(tmp_path / "q.safetensors")

    return load_bytes


def test_absorbed_saved_and_loaded_network_computes_the_same(quantized, saved, opened):
    network, qconfig = copy.deepcopy(quantized)
    before = pha_of(network)
    for layer in quantized_layers(network).values():
        layer.absorb_affine_()
    absorbed = pha_of(network)
    loaded, loaded_qconfig = opened(saved)
    assert loaded_qconfig == qconfig.chosen()
    # Not bit-identical: (γ * scale) * code is rounded differently from γ * (scale * code).
    torch.testing.assert_close(absorbed, before, rtol=0, atol=2e-2)
    torch.testing.assert_close(pha_of(loaded), absorbed, rtol=0, atol=2e-2)
    assert (pha_of(loaded) - absorbed).abs().mean() < 1e-4
    scales = quantized_layers(loaded)["update"].weight_quantizer.absorbed
    assert scales.log().abs().max() == pytest.approx(0.1, abs=0.03)


@pytest.mark.parametrize("offset", [-3.0, -0.2, 0.4, 1.7])
def test_a_zero_point_that_learned_to_leave_its_codes_is_bounded(quantized, tmp_path, offset):
    network, qconfig = copy.deepcopy(quantized)
    update = quantized_layers(network)["update"]
    update.input_quantizer.offset.data.fill_(offset)
    before = pha_of(network)
    update.fix_()
    assert torch.equal(pha_of(network), before)
    assert update.input_quantizer.offset.item() == pytest.approx(min(max(offset, -0.5), 1.5))
    for layer in quantized_layers(network).values():
        layer.absorb_affine_()
    save_quantized(network, qconfig, tmp_path / "bounded.safetensors", {})
    load_quantized(tmp_path / "bounded.safetensors")


def test_a_model_of_format_4_has_no_target_and_no_output_ranges(saved, opened):
    newer = {"target": "litert", "output_ranges": {"head": [[0.0], [1.0]]}}
    network, _ = opened(forged(newer)(saved))
    assert (network.target, network.output_ranges) == tuple(newer.values())
    network, _ = opened(forged({**newer, "format_version": 4})(saved))
    assert (network.target, network.output_ranges) == (None, None)


def with_tensors(data, change):
    """Apply `change` to the tensors of a checkpoint."""
    size = int.from_bytes(data[:8], "little")
    header = json.loads(data[8 : 8 + size])
    tensors = load(data)
    change(tensors)
    return save(tensors, header["__metadata__"])


@pytest.mark.parametrize(
    ("name", "is_known"), [("run/w4a4/biq", True), ("equalized", False), ("run/w4a4/gac", False)]
)
def test_the_first_release_tells_what_was_absorbed_where_it_is_known(name, is_known, tmp_path):
    network, qconfig = load_quantized(STORED / "85b4ac7" / f"{name}.safetensors")
    save_quantized(network, qconfig, tmp_path / "again.safetensors", {"phase": "gac"})
    saved_again, _ = load_quantized(tmp_path / "again.safetensors")
    for loaded in (network, saved_again):
        absorbed = quantized_layers(loaded)["update"].weight_quantizer.absorbed
        if is_known:
            assert (absorbed == 1).all()
        else:
            assert absorbed is None


def test_scaled_inputs_are_kept(tmp_path):
    def scale(layers):
        shape = layers["update"].input_scale.shape
        factors = torch.where(torch.rand(shape) < 0.5, 0.25, 1.0)
        layers["update"].scale_input_(factors, torch.rand(shape))

    qconfig = QConfig("W4A4", range_method="minmax")
    network = calibrated(qconfig, scale)
    for layer in quantized_layers(network).values():
        layer.fix_()
    save_quantized(network, qconfig, tmp_path / "scaled.safetensors", {})
    loaded, _ = load_quantized(tmp_path / "scaled.safetensors")
    update = quantized_layers(loaded)["update"]
    assert update.scales_input
    assert update.shifts_input
    assert torch.equal(pha_of(loaded), pha_of(network))


class Evil:
    def __reduce__(self):
        return Path.touch, (Path("evil"),)


def forged(settings=(), bias=()):
    """Return a function that changes settings and the entry of a bias in a checkpoint's header."""

    def forge(data):
        size = int.from_bytes(data[:8], "little")
        header = json.loads(data[8 : 8 + size])
        header["head.bias"].update(bias)
        description = json.loads(header["__metadata__"]["ptq4vm"])
        description.update(settings)
        header["__metadata__"] = {"ptq4vm": json.dumps(description)}
        new_header = json.dumps(header).encode()
        return len(new_header).to_bytes(8, "little") + new_header + data[8 + size :]

    return forge


SETTINGS = [
    {"network": "../../evil"},
    {"format_version": True},
    {"target": "../evil"},
    {"output_ranges": {"head": [[0.0]]}},
    {"output_ranges": {"head": [["low"], ["high"]]}},
    {"layers": {}},
    {"layers": {"head": "W9A9"}},
    {"arguments": ["downsample_ratio"]},
    {"arguments": {"weights": "/etc/passwd"}},
    {"arguments": {"report": "print"}},
    {"arguments": {"refiner": "/etc/passwd"}},
    {"qconfig": "W4A4"},
    {"qconfig": {"bits": "W99A4"}},
    {"qconfig": {"bits": "W4A4", "range_method": "../evil"}},
    {"qconfig": {"bits": "W4A4", "first_last_bits": 8.0}},
    {"qconfig": {"bits": "W4A4", "further": 1}},
]
TOO_LARGE = {"shape": [2**40], "data_offsets": [0, 2**42]}


@pytest.mark.parametrize(
    "forge",
    [
        lambda data: b"\x08\0\0\0\0\0\0\0garbage!",
        lambda data: (2**62).to_bytes(8, "little") + data[8:],
        lambda data: (10**8 + 1).to_bytes(8, "little") + data[8:],
        lambda data: pickle.dumps(Evil()),
        lambda data: data[:-1],
        lambda data: save(load(data), {"ptq4vm": "[]"}),
        lambda data: with_tensors(data, lambda x: x.update({"../../evil": x.pop("head.bias")})),
        forged(bias={"shape": [2, 2]}),
        forged(bias={"dtype": "I32"}),
        forged(bias={"dtype": "F4"}),
        forged(bias=TOO_LARGE),
        *map(forged, SETTINGS),
    ],
)
def test_a_forged_checkpoint_is_refused(forge, tmp_path, saved, opened, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(PTQ4VMError):
        opened(forge(saved))
    assert [path.name for path in tmp_path.iterdir()] == ["q.safetensors"]


def test_a_later_format_asks_for_an_update(saved, opened):
    with pytest.raises(PTQ4VMError, match=f"format {FORMAT_VERSION + 1} .*Update"):
        opened(forged({"format_version": FORMAT_VERSION + 1})(saved))


@pytest.mark.parametrize("name", ["update.input_scale", "encoder.3.input_shift"])
def test_a_single_missing_tensor_is_refused(saved, opened, name):
    with pytest.raises(PTQ4VMError, match=name):
        opened(with_tensors(saved, lambda tensors: tensors.pop(name)))


def changed(data, name, value):
    """Replace the first value of a tensor in a checkpoint."""
    return with_tensors(data, lambda tensors: tensors[name].view(-1)[:1].fill_(value))


@pytest.mark.parametrize("name", ["weight_quantizer.scale", "input_quantizer.log_scale", "bias"])
def test_values_that_are_not_finite_are_refused_by_name(name, saved, opened):
    with pytest.raises(PTQ4VMError, match=f"update.{name}"):
        opened(changed(saved, f"update.{name}", float("nan")))


def test_affine_weights_and_grids_of_channels_load_as_they_were_saved(tmp_path, opened):
    grids = {"weight_grid": "affine", "depthwise_granularity": "per_channel"}
    qconfig = QConfig("W3A6", range_method="minmax", **grids)
    network = calibrated(qconfig)
    path = tmp_path / "affine.safetensors"
    for layer in quantized_layers(network).values():
        layer.fix_()
    save_quantized(network, qconfig, path, {})
    stored = path.read_bytes()
    loaded, _ = opened(stored)
    state = loaded.state_dict()
    expected_state = network.state_dict()
    assert state.keys() == expected_state.keys()
    for name, value in state.items():
        torch.testing.assert_close(value, expected_state[name], msg=name)
    spec = quantized_layers(network)["update"].weight_quantizer.spec
    assert (spec.bits, spec.grid) == (3, "affine")
    with pytest.raises(PTQ4VMError, match=r"3 bits, from 0 to 7.* 0 to 15"):
        opened(changed(stored, "update.weight", 0xFF))


class TwoDilations(tiny.TinyMatting):
    """Reads the kernel of its encoder, which a BatchNorm follows, a second time."""

    name = "two_dilations"

    def blocks(self):
        def encode(src):
            wide = torch.nn.functional.conv2d(src, self.encoder[0].weight, None, 2, 2, 2)
            return (self.encoder(src) + wide,)

        first, *others = super().blocks()
        return (dataclasses.replace(first, forward=encode), *others)


def test_a_file_of_0_5_opens_that_has_folded_a_norm_into_a_shared_kernel(tmp_path, monkeypatch):
    monkeypatch.setitem(registry._FACTORIES, "two_dilations", TwoDilations)
    with monkeypatch.context() as as_in_0_5:
        recorder = sys.modules["ptq4vm.graph.trace"]._Recorder
        as_in_0_5.setattr(recorder, "find_shared_weights", lambda *_: None)
        network = quantize_network(TwoDilations().eval(), QConfig())
    src = torch.rand(1, 1, 3, 32, 48)
    with observing(activation_quantizers(network)):
        network.unroll(src)
    fold_learned_(network)
    save_quantized(network, QConfig(), tmp_path / "old.safetensors", {})
    loaded, _ = load_quantized(tmp_path / "old.safetensors")
    assert torch.equal(loaded.unroll(src).pha, network.unroll(src).pha)
