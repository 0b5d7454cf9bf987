"""Which layers BIQ keeps in float by default, and how a model says so."""

import pytest
import tiny

from ptq4vm import BlockReconstructionModule, QConfig
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import bits_label, network_cost, quantized_layers
from ptq4vm.graph.convert import describe_bits
from ptq4vm.models import create_model
from ptq4vm.phases.biq.plan import choose_float_layers

ALL = ["encoder.0", "gate.0", "candidate.0", "head"]


def make_biq(qconfig="W8A8", **settings):
    network = tiny.TinyMatting().eval()
    network.sensitive_modules = ("encoder",)
    return BlockReconstructionModule(network, qconfig=qconfig, **settings)


@pytest.mark.parametrize("bits", ["W8A8", "W4A8"])
@pytest.mark.parametrize("target", ["auto", "onnxruntime", "litert", "executorch"])
def test_our_biq_keeps_the_sensitive_modules_in_float(bits, target):
    phase = make_biq(bits, target=target)
    assert list(quantized_layers(phase.network)) == ALL[1:]
    assert phase.chosen["float_layers"] == phase.hparams["float_layers"] == ["encoder"]
    assert phase.qconfig.ignored_modules == ["refiner", "encoder"]


@pytest.mark.parametrize(
    "settings",
    [
        {"float_layers": None},
        {"float_layers": []},
        {"rounding": "adaround", "target": "openvino"},
        {"learn_rounding": False, "learn_scales": False, "target": "openvino"},
        {"qconfig": "W6A6"},
        {"qconfig": QConfig(layer_bits={"gate": "W8A4"})},
        {"qconfig": QConfig(layer_bits={"*.0": "W6A8"})},
        {"qconfig": QConfig(placement="paper")},
        *({"target": target} for target in (None, "tensorrt", "qonnx", "aimet")),
    ],
    ids=str,
)
def test_other_fits_are_all_integer(settings):
    assert list(quantized_layers(make_biq(**settings).network)) == ALL


def test_ignored_modules_add_to_the_default_and_float_layers_replace_it():
    phase = make_biq(QConfig(ignored_modules=["gate"]))
    assert list(quantized_layers(phase.network)) == ALL[2:]
    phase = make_biq(float_layers=["head"], target="tensorrt")
    assert list(quantized_layers(phase.network)) == ALL[:-1]


@pytest.mark.parametrize("value", ["encoder", ["nowhere"]])
def test_wrong_names_are_refused(value):
    with pytest.raises(PTQ4VMError, match="float_layers"):
        make_biq(float_layers=value)


def test_labels_count_the_float_layers():
    phase = make_biq()
    cost = network_cost(phase.network, 32, 32)
    assert bits_label(phase.qconfig, cost) == "W8A8 (1 layer in float)"
    assert describe_bits(phase.network).endswith("3 at W8A8; in float: encoder")


def test_only_the_full_mobilenet_of_rvm_has_float_layers():
    def chosen(**arguments):
        network = create_model("rvm_mobilenetv3", **arguments)
        return choose_float_layers(network, QConfig(), "openvino", solves=True)

    assert chosen() == [f"backbone.features.{index}" for index in range(4)]
    assert chosen(widths=(80, 40, 16, 8)) == []


def test_wrong_ways_to_float_and_to_nearest_name_the_right_ones():
    with pytest.raises(PTQ4VMError, match="ignored_modules"):
        QConfig(layer_bits={"head": "W32A32"})
    with pytest.raises(PTQ4VMError, match="learn_rounding"):
        make_biq(rounding="nearest")
