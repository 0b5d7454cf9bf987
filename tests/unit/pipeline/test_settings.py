import dataclasses
from pathlib import Path

import pytest

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import quantize_network
from ptq4vm.models import create_model, float_network
from ptq4vm.phases import BlockReconstructionSettings, GACModule, GACSettings
from ptq4vm.pipeline import Method, QuantizeSettings
from ptq4vm.quantizers import QConfig


def test_plans_follow_the_target():
    qconfigs = QuantizeSettings(bits=["W8A8", "W4A8"], target="openvino").qconfigs()
    assert {bits: plan.bits for bits, plan in qconfigs.items()} == {"W8A8": "W8A8", "W4A8": "W4A8"}
    assert {plan.depthwise_granularity for plan in qconfigs.values()} == {"per_channel"}
    (plan,) = QuantizeSettings(target="onnxruntime").qconfigs().values()
    assert plan.placement == "full"
    full = QConfig(placement="full")  # executed by OpenVINO too
    (plan,) = QuantizeSettings(target="openvino", qconfig=full).qconfigs().values()
    assert (plan.placement, plan.depthwise_granularity) == ("full", "per_tensor")


def test_a_weight_grid_applies_below_8_bits_only():
    affine = QConfig(weight_grid="affine")
    settings = QuantizeSettings(bits=["W8A8", "W4A8"], qconfig=affine)
    grids = {bits: plan.weight_grid for bits, plan in settings.qconfigs().items()}
    assert grids == {"W8A8": "symmetric", "W4A8": "affine"}
    with pytest.raises(PTQ4VMError, match="weight_grid affine"):
        QuantizeSettings(qconfig=affine)
    network = create_model("rvm_mobilenetv3")
    with pytest.raises(PTQ4VMError, match="weight_grid affine"):
        quantize_network(network, affine)
    quantize_network(network, QConfig(weight_grid="affine", layer_bits={"aspp.aspp1.0": "W4A8"}))


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"bits": []}, "bits.*none"),
        ({"block_steps": 0}, r"block_steps .*\b0\b"),
        ({"scale": "1/0"}, "scale .*'1/0'"),
        ({"scale": "tenth"}, "scale .*'tenth'"),
        ({"scale": 1.5}, r"scale .*1\.5"),
        ({"scale": float("nan")}, "scale .*nan"),
        ({"budget": 0.1}, "budget .*bits auto"),
        ({"bits": ["auto"], "qconfig": QConfig(small_layers=0.1)}, "small_layers .*bits auto"),
        (
            {"target": "openvino", "qconfig": QConfig(placement="paper")},
            "OpenVINO.*placement paper, only deploy",
        ),
        (
            {"target": "tensorrt", "qconfig": QConfig(activation_grid="unsigned")},
            "TensorRT.*activation_grid unsigned, only symmetric",
        ),
        (
            {"rows": {"a": Method("A", options={"window": 2})}},
            "'A'.*BlockReconstructionSettings.*window",
        ),
        ({"rows": {"a": Method("A", qconfig={"bits": "W1A1"})}}, "2 to 8 bits"),
        ({"rows": {"a": Method("A", qconfig={"placment": "full"})}}, "'A'.*QConfig.*placment"),
        ({"rows": {"float": Method("A")}}, "rows .*'float'"),
        ({"rows": {"quantized": Method("A")}}, "rows .*'quantized'"),
        ({"rows": {1: Method("A")}}, r"rows .*\b1\b"),
        ({"rows": {"a": Method("A", qconfig={"weight_grid": "affine"})}}, "weight_grid affine"),
        (
            {
                "rows": {"a": Method("A", options={"granularity": "layer"})},
                "qconfig": QConfig(placement="full"),
            },
            "granularity layer .*placement deploy.*full",
        ),
        (
            {"rows": {"a": Method("A", qconfig={"placement": "paper"})}, "target": "onnxruntime"},
            "W8A8.*ONNX Runtime.*placement paper",
        ),
        ({"qconfig": QConfig("W4A4")}, r"--bits \[W4A4\]"),
        ({"bits": "W4A8"}, r"\[W8A8\].*'W4A8'"),
        ({"bits": ["W8A8", "w8a8"]}, "once.*W8A8, W8A8"),
        ({"gac": {"lr": 1.0}}, "gac .*GACSettings"),
        ({"scoring": "foo"}, "'foo'.*scoring"),
    ],
)
def test_settings_that_contradict_each_other_are_refused(settings, message):
    with pytest.raises(PTQ4VMError, match=message):
        QuantizeSettings(**settings)


def test_rows_override_the_settings_of_their_phase():
    rows = {"brecq": Method("BRECQ", options={"drop_prob": 0.0}), "ours": Method("ours", "brecq")}
    settings = QuantizeSettings(rows=rows, gac=GACSettings(lr=0.5))
    assert settings.options(rows["brecq"]) == BlockReconstructionSettings(drop_prob=0.0)
    assert settings.options(rows["ours"]).lr == 0.5
    with pytest.raises(dataclasses.FrozenInstanceError):
        settings.gac_epochs = 3


def test_a_loss_against_the_truth_needs_labels(tmp_path):
    data = VideoMattingDataModule(labels=False, cache_dir=tmp_path)
    with pytest.raises(PTQ4VMError, match=r"truth_weight is 0.5.*data\.labels"):
        QuantizeSettings(gac=GACSettings(truth_weight=0.5)).require_data(data)
    QuantizeSettings(gac=GACSettings(truth_weight=0.0)).require_data(data)


def test_a_network_in_memory_brings_its_own_weights():
    network = create_model("rvm_mobilenetv3", downsample_ratio=0.5)
    assert float_network(network) is network
    with pytest.raises(PTQ4VMError, match="Leave them out"):
        float_network(network, weights="mine.pth")
    network.name = "unknown"
    with pytest.raises(PTQ4VMError, match="register_model"):
        float_network(network)


def test_unknown_settings_of_a_phase_are_refused(tmp_path):
    with pytest.raises(TypeError, match="learning_rate"):
        GACModule(tmp_path / "missing", learning_rate=1.0)


@pytest.mark.parametrize(
    ("kind", "settings", "message"),
    [
        (GACSettings, {"window": 0}, r"window .*\b0\b"),
        (GACSettings, {"average": 1.5}, r"average .*1\.5"),
        (GACSettings, {"affine": "foo"}, "'foo'.*affine"),
        (GACSettings, {"truth_weight": -1.0}, "truth_weight .*-1"),
        (GACSettings, {"lr": "abc"}, r"'abc'.*\blr\b"),
        (GACSettings, {"flow": "raft"}, "raft .*flow_weights"),
        (BlockReconstructionSettings, {"drop_prob": 2.0}, r"drop_prob .*2\.0"),
        (BlockReconstructionSettings, {"granularity": "channel"}, "'channel'.*granularity"),
        (BlockReconstructionSettings, {"flow_weights": Path("x")}, r"flow_weights.*\bx\b"),
    ],
)
def test_settings_of_a_phase_are_checked_at_once(kind, settings, message):
    with pytest.raises(PTQ4VMError, match=message):
        kind(**settings)


def test_a_row_with_fewer_bits_keeps_the_weight_grid():
    four_bits = Method("A", qconfig={"bits": "W4A4"})
    eight_bits = Method("B")
    rows = {"a": four_bits, "b": eight_bits}
    settings = QuantizeSettings(rows=rows, qconfig=QConfig(weight_grid="affine"))
    run_plan = settings.run_qconfigs()["W8A8"]
    for row, weight_grid in ((four_bits, "affine"), (eight_bits, "symmetric")):
        assert settings.qconfigs(row)["W8A8"].weight_grid == weight_grid
        assert settings.row_qconfig(run_plan, row).weight_grid == weight_grid


def test_the_budget_is_the_given_one():
    assert QuantizeSettings(bits=["auto"], budget=0.2).auto_budget == 0.2
    without_budget = QuantizeSettings(bits=["auto"])
    assert QuantizeSettings(bits=["auto"], budget=0.0).plain() == without_budget.plain()
    assert QuantizeSettings().plain()["budget"] is None


def test_the_result_has_the_changes_of_the_row_it_starts_from():
    rows = {"a": Method("A", qconfig={"bits": "W4A4"}), "b": Method("B", start="a")}
    (plan,) = QuantizeSettings(rows=rows).final_qconfigs().values()
    assert (plan.bits, plan.fewest_activation_bits) == ("W4A4", 4)


def test_a_quantized_network_is_no_float_network():
    network = quantize_network(create_model("rvm_mobilenetv3"), QConfig())
    with pytest.raises(PTQ4VMError, match="rvm_mobilenetv3 is quantized"):
        float_network(network)


def test_a_scale_divides_counts_down_to_one():
    settings = QuantizeSettings(scale="1/100")
    assert [settings.scaled(count) for count in (20000, 55, 8)] == [200, 1, 1]
    assert QuantizeSettings().scaled(20000) == 20000
    assert QuantizeSettings(scale=0.1).scaled(20) == 2
