import copy
import json
from dataclasses import replace

import numpy as np
import pytest
import torch
from jobs import make_data
from small_network import make_network

from ptq4vm.calibration import make_teacher
from ptq4vm.errors import PTQ4VMError
from ptq4vm.flow import create_flow
from ptq4vm.graph import quantize_network, quantized_layers
from ptq4vm.pipeline import sensitivity
from ptq4vm.pipeline.sensitivity import (
    LayerError,
    LayerSensitivity,
    Sensitivity,
    measure_sensitivity,
    quantizable_layers,
)
from ptq4vm.quantizers import QConfig, activation_quantizers, disable_quantization, observing

QCONFIG = QConfig(range_method="minmax")
LAYERS = ["encoder.0", "gate.0", "candidate.0", "head"]


@pytest.fixture(scope="module")
def network():
    return make_network()


@pytest.fixture(scope="module")
def data(network, cache):
    data = make_data(cache, num_sequences=4, seq_length=3, settle=2)
    data.attach(make_teacher(network), create_flow("dis"))
    return data


def first_state(clip):
    return tuple(state[None] for state in clip.first_state)


def measured_alone(network, data, name, bits):
    """Measure one layer by converting the network with all other layers float.

    Returns:
        MAD x10^3 and dtSSD x10^2 to the teacher's alpha.
    """
    float_layers = tuple(layer for layer in LAYERS if layer != name)
    qconfig = replace(QCONFIG, bits=bits, ignored_modules=float_layers, layer_bits={name: bits})
    converted = quantize_network(network, qconfig)
    clips = [data.calibration_set[index] for index in range(2)]
    assert any(clip.first_state[0].any() for clip in clips)  # one begins settled
    with torch.no_grad():
        # Observe with float weights: a GRU layer's own outputs are part of its input.
        with (
            observing(activation_quantizers(converted)),
            disable_quantization(quantized_layers(converted).values()),
        ):
            for clip in clips:
                converted.unroll(clip.src[None], first_state(clip))
        errors = []
        for clip in clips:
            pha = converted.unroll(clip.src[None], first_state(clip)).pha[0]
            errors.append((pha - clip.teacher_pha).double().numpy())
    changes = [np.diff(error, axis=0, prepend=error[:1]) for error in errors]
    mad = np.abs(np.concatenate(errors)).mean() * 1e3
    dtssd = np.sqrt(np.square(np.concatenate(changes)).mean((1, 2, 3))).mean() * 1e2
    return mad, dtssd


def test_a_layer_alone_equals_conversion_with_all_others_float(network, data):
    layers = measure_sensitivity(network, data, ["w4a4"], QCONFIG, sequences=2).layers
    assert [layer.name for layer in layers] == LAYERS
    for layer in layers:
        assert layer.errors["W4A4"].mad > 0.01
        expected = measured_alone(network, data, layer.name, "W4A4")
        assert tuple(layer.errors["W4A4"]) == pytest.approx(expected, rel=2e-3)


def test_layers_come_in_order_of_execution_and_the_edges_are_fixed(network):
    layers = quantizable_layers(network, QConfig(layer_bits={"gate.0": "w6a8"}), 32, 48).layers
    assert [layer.name for layer in layers] == LAYERS
    assert [layer.fixed for layer in layers] == ["W8A8", "W6A8", None, "W8A8"]
    assert layers[0].weights == 3 * 8 * 9
    assert layers[0].macs == 16 * 24 * layers[0].weights


def test_what_was_measured_is_not_measured_again(network, data, tmp_path, monkeypatch):
    path = tmp_path / "sensitivity.json"
    measured = []
    measure = sensitivity._error

    def interrupted(network, name, *args):
        if len(measured) == 2:
            raise KeyboardInterrupt
        measured.append(name)
        return measure(network, name, *args)

    with monkeypatch.context() as patch:
        patch.setattr(sensitivity, "_error", interrupted)
        with pytest.raises(KeyboardInterrupt):
            measure_sensitivity(network, data, ["W4A4"], QCONFIG, 2, path)
    stored = json.loads(path.read_text())["layers"]
    assert sum(bool(layer["errors"]) for layer in stored) == 2

    steps = []
    resumed = measure_sensitivity(
        network, data, ["W4A4"], QCONFIG, 2, path, lambda done, total, step: steps.append(step)
    )
    assert [step.split()[0] for step in steps[:-1]] == LAYERS[2:]
    assert resumed == measure_sensitivity(network, data, [], QCONFIG, 2, path)

    with pytest.raises(PTQ4VMError, match=r"sequences: 2\b.*\b1\b"):
        measure_sensitivity(network, data, ["W4A4"], QCONFIG, 1, path)
    changed = copy.deepcopy(network)
    changed.head.bias.data += 0.01
    with pytest.raises(PTQ4VMError, match=r"network: tiny-\w+-1"):
        measure_sensitivity(changed, data, ["W4A4"], QCONFIG, 2, path)
    path.write_text("{}")
    with pytest.raises(PTQ4VMError, match=r"sensitivity\.json.*nothing for settings"):
        measure_sensitivity(network, data, ["W4A4"], QCONFIG, 2, path)


@pytest.mark.parametrize(
    ("bits", "sequences", "message"), [(["W4"], 1, "W<weights>"), (["W4A4"], 0, "at least one")]
)
def test_bad_arguments(network, data, bits, sequences, message):
    with pytest.raises(PTQ4VMError, match=message):
        measure_sensitivity(network, data, bits, QCONFIG, sequences)


def test_ranking_counts_mad_and_dtssd_the_same():
    errors = {"a": LayerError(30.0, 0.1), "b": LayerError(10.0, 0.5), "c": LayerError(20.0, 0.2)}
    layers = [LayerSensitivity(name, 1, 1, None, {"W4A4": errors[name]}) for name in errors]
    ranked = Sensitivity(tuple(layers)).ranked("W4A4")
    assert [layer.name for layer in ranked] == ["b", "a", "c"]
