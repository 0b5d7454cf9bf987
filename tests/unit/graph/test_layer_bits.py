"""Keys of ``layer_bits``, unsigned grids, and the files that store them."""

import json

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from tiny import TinyMatting

from ptq4vm import QConfig, load_model
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import add_description, quantize_network, quantized_layers, save_quantized
from ptq4vm.graph.convert import describe_bits
from ptq4vm.graph.loading import fold_learned_
from ptq4vm.migrations.checkpoints import upgrade_layer_bits_
from ptq4vm.quantizers import Observer, QuantSpec, activation_quantizers, observing

LAYERS = ["stem", "decoder.a.conv", "decoder.a.gru.0", "decoder.b.conv", "decoder2", "head[0]"]


def weight_bits(network):
    """Return the bits of encoder.0, gate.0, candidate.0 and head."""
    return [layer.weight_quantizer.spec.bits for layer in quantized_layers(network).values()]


def calibrated(qconfig):
    torch.manual_seed(0)
    network = quantize_network(TinyMatting(), qconfig)
    with observing(activation_quantizers(network)):
        network.unroll(torch.rand(1, 2, 3, 16, 16))
    fold_learned_(network)
    return network


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"decoder": 8}, [0, 8, 8, 8, 0, 0]),
        ({"*.conv": 6, "head[0]": 5}, [0, 6, 0, 6, 0, 5]),
        ({"decoder": 8, "*.gru": 6}, [0, 8, 6, 8, 0, 0]),
        ({"*": 3, "decoder.*": 5, "decoder.a": 6, "decoder.a.conv": 7}, [3, 7, 6, 5, 3, 3]),
        ({"decoder.b": 5, "decoder.b.conv*": 6, "decoder.b.conv": 7}, [0, 0, 0, 7, 0, 0]),
    ],
)
def test_the_most_specific_key_wins_in_any_order(keys, expected):
    wanted = {name: f"W{bits}A8" for name, bits in zip(LAYERS, expected, strict=True) if bits}
    for items in (keys.items(), reversed(keys.items())):
        qconfig = QConfig(layer_bits={key: f"W{bits}A8" for key, bits in items})
        assert qconfig.bits_by_layer(LAYERS) == wanted


def test_equally_specific_keys_must_agree():
    with pytest.raises(PTQ4VMError, match="equally specific"):
        QConfig(layer_bits={"s*m": "W4A8", "st*": "W6A8"}).bits_by_layer(LAYERS)


@pytest.mark.parametrize("key", ["gat", "gate.1", "*.conv", "refiner", "candidate", ""])
def test_a_key_without_a_quantized_layer_is_refused(key):
    qconfig = QConfig(layer_bits={key: "W4A8"}, ignored_modules=("candidate",))
    with pytest.raises(PTQ4VMError, match="matches no quantized layer"):
        quantize_network(TinyMatting(), qconfig)


def test_parents_and_patterns_survive_saving(tmp_path):
    qconfig = QConfig("W4A8", layer_bits={"gate": "W8A8", "cand*": "w6a8"})
    save_quantized(calibrated(qconfig), qconfig, tmp_path / "model.safetensors", {})
    loaded = load_model(tmp_path / "model.safetensors")
    assert (weight_bits(loaded), loaded.qconfig) == ([8, 8, 6, 8], qconfig.chosen())
    assert describe_bits(loaded).split(maxsplit=1)[1] == "3 at W8A8, 1 at W6A8"


@pytest.mark.parametrize("key", ["gate", "gate.1", "refiner"])
def test_stored_keys_that_had_no_effect_are_dropped(tmp_path, monkeypatch, key):
    monkeypatch.setattr("ptq4vm.graph.checkpoint.FORMAT_VERSION", 3)
    real = QConfig("W4A8", layer_bits={"candidate.0": "W6A8"})
    stated = QConfig("W4A8", layer_bits={key: "W8A8", **real.layer_bits})
    network = calibrated(real)
    save_quantized(network, stated, tmp_path / "model.safetensors", {})
    state = {f"network.{name}": value for name, value in network.state_dict().items()}
    checkpoint = {"state_dict": state, "ptq4vm": {"qconfig": stated.to_dict()}}
    add_description(checkpoint, network, stated)
    torch.save(checkpoint, tmp_path / "last.ckpt")
    for name in ("model.safetensors", "last.ckpt"):
        loaded = load_model(tmp_path / name)
        assert (weight_bits(loaded), loaded.qconfig) == ([8, 4, 6, 8], real.chosen())
    upgrade_layer_bits_(checkpoint)
    assert checkpoint["ptq4vm"]["qconfig"] == real.to_dict()


@pytest.mark.parametrize("setting", ["activation_grid", "weight_grid"])
def test_an_unsigned_grid_for_signed_values_is_refused(setting):
    with pytest.raises(PTQ4VMError, match=f"{setting} unsigned"):
        quantize_network(TinyMatting(), QConfig("W4A8", **{setting: "unsigned"}))


def test_an_unsigned_grid_is_checked_on_the_calibration_frames_too():
    qconfig = QConfig(activation_grid="unsigned", ignored_modules=("gate", "candidate", "head"))
    assert weight_bits(calibrated(qconfig)) == [8]  # it reads the frames, which are positive
    observer = Observer(QuantSpec(8, "unsigned"))
    observer.observe(torch.tensor([-0.1, 1.0]))
    with pytest.raises(PTQ4VMError, match="unsigned"):
        observer.calculate_qparams()


def test_a_header_imports_nothing_and_allocates_no_absurd_frame(tmp_path):
    path = tmp_path / "model.safetensors"
    stated = QConfig(range_method="a_module_that_is_missing.Range")
    save_quantized(calibrated(QConfig()), stated, path, {})
    assert load_model(path).qconfig == stated.chosen()
    with safe_open(path, "pt") as file:
        header = json.loads(file.metadata()["ptq4vm"])
    header["probe"]["size"] = [16000, float("inf")]
    save_file(load_file(path), tmp_path / "big.safetensors", {"ptq4vm": json.dumps(header)})
    with pytest.raises(PTQ4VMError):
        load_model(tmp_path / "big.safetensors")


def test_a_full_disk_names_the_model(tmp_path):
    resource = pytest.importorskip("resource")
    network, limits = calibrated(QConfig()), resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, limits[1]))
    try:
        with pytest.raises(PTQ4VMError, match=r"write .*model\.safetensors"):
            save_quantized(network, QConfig(), tmp_path / "model.safetensors", {})
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
