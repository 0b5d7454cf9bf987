"""The command and Python choose the same target, and replace only earlier exports."""

from pathlib import Path

import pytest
import tiny
from networks import calibrated

from ptq4vm import cli, export, load_model
from ptq4vm.deploy import ExportedNetwork, ExportOptions
from ptq4vm.deploy.storage import describe_layers
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import quantized_layers, save_quantized
from ptq4vm.quantizers import QConfig
from ptq4vm.settings.export_target import with_target

SIZE = (32, 48)


@pytest.mark.parametrize(("stated", "name", "calibrated_for", "expected"), [
    ({}, "a.onnx", None, "openvino"),
    ({}, "a.onnx", "onnxruntime", "onnxruntime"),
    ({}, "a.onnx", "litert", "openvino"),
    ({}, None, "litert", "litert"),
    ({}, "a.TFLITE", "openvino", "litert"),
    ({}, "a.pte", "litert", "executorch"),
    ({"target": "tensorrt"}, "a.onnx", "openvino", "tensorrt"),
    ({"layout": "obs"}, "a.onnx", "openvino", "onnxruntime"),
    ({"stateful": True}, "a.xml", "onnxruntime", "openvino"),
])  # fmt: skip
def test_options_come_before_the_suffix_and_the_calibration(stated, name, calibrated_for, expected):
    options = with_target(ExportOptions(**stated), name and Path(name), calibrated_for)
    assert options.graph_target == expected


@pytest.mark.parametrize(("target", "name", "advised"), [
    ("openvino", "a.tflite", "a.onnx"), ("litert", "a.onnx", "a.tflite"),
    (None, "a.xml", "stateful"),
])  # fmt: skip
def test_a_file_never_gets_the_suffix_of_another_format(tmp_path, target, name, advised):
    with pytest.raises(PTQ4VMError, match=advised):
        export(tiny.TinyMatting().eval(), *SIZE, tmp_path / name, ExportOptions(target))
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_a_stored_model_is_exported_for_its_target(tmp_path, capsys):
    qconfig = QConfig(placement="full", depthwise_granularity="per_tensor")
    network = calibrated(tiny.TinyMatting().eval().requires_grad_(False), qconfig, SIZE)
    network.target = "onnxruntime"
    model = tmp_path / "mine.safetensors"
    save_quantized(network, qconfig, model, {})

    exported = export(load_model(model), *SIZE, tmp_path / "python.onnx")
    assert exported.runtime == "onnxruntime"
    assert set(exported.float_layers) < quantized_layers(network).keys()
    assert len(exported.float_layers) == ExportedNetwork(exported.path).layers["float32"] > 0

    assert cli.main(["export", str(model)]) == 0
    assert ExportedNetwork(tmp_path / "mine.onnx").runtime == "onnxruntime"
    printed = capsys.readouterr().out
    assert "ONNX Runtime" in printed
    assert f"ptq4vm benchmark {tmp_path / 'mine.onnx'} --size" in printed
    assert describe_layers(exported.float_layers) in printed


def test_only_an_earlier_export_is_replaced_unasked(tmp_path):
    network, path = tiny.TinyMatting().eval(), tmp_path / "a.onnx"

    def write_meanwhile(*_):
        path.write_text("mine")

    with pytest.raises(PTQ4VMError, match="overwrite"):
        export(network, *SIZE, path, progress=write_meanwhile)
    assert path.read_text() == "mine"
    export(network, *SIZE, path, overwrite=True)
    export(network, 32, 32, path)
    assert ExportedNetwork(path).size == (32, 32)
