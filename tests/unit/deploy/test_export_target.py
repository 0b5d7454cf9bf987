"""The command and Python choose the same target, and replace only earlier exports."""

from functools import partial
from pathlib import Path

import onnx
import pytest
import tiny
from networks import PerFrame, calibrated

from ptq4vm import cli, export, load_model
from ptq4vm.deploy import ExportedNetwork, ExportOptions
from ptq4vm.deploy.storage import describe_layers
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import quantized_layers, save_quantized
from ptq4vm.matting import open_model
from ptq4vm.quantizers import QConfig
from ptq4vm.settings.export_target import with_target
from ptq4vm.settings.targets import find_target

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


def edit_graph(path):
    model = onnx.load(path)
    model.graph.node.append(onnx.helper.make_node("Round", ["pha"], ["mask"]))
    onnx.save(model, path)


def add_metadata(path):
    model = onnx.load(path)
    model.metadata_props.add(key="author", value="me")
    onnx.save(model, path)


def add_doc_string(path):
    model = onnx.load(path)
    model.doc_string = "checked"
    onnx.save(model, path)


def lower_ir_version(path):
    model = onnx.load(path)
    model.ir_version -= 1
    onnx.save(model, path)


def edit_description(path):
    path.write_bytes(path.read_bytes().replace(b'"target": "openvino"', b'"target": "tensorrt"'))


def append_bytes(path):
    path.write_bytes(path.read_bytes() + b"    ")


@pytest.mark.slow
@pytest.mark.parametrize(("name", "options", "edited", "edit"), [
    ("a.onnx", {}, "a.onnx", edit_graph),
    ("a.onnx", {}, "a.onnx", add_metadata),
    ("a.onnx", {}, "a.onnx", add_doc_string),
    ("a.onnx", {}, "a.onnx", lower_ir_version),
    ("a.onnx", {}, "a.onnx", edit_description),
    ("a.tflite", {}, "a.tflite", append_bytes),
    ("a.pte", {}, "a.pte", append_bytes),
    ("a.xml", {"stateful": True}, "a.xml", append_bytes),
    ("a.xml", {"stateful": True}, "a.bin", append_bytes),
    ("a.onnx", {"target": "aimet"}, "a.encodings", append_bytes),
])  # fmt: skip
def test_an_edited_export_is_kept(tmp_path, name, options, edited, edit):
    if name == "a.pte":
        pytest.importorskip("executorch.runtime", reason="needs the extra executorch")
    write = partial(export, PerFrame().eval(), *SIZE, tmp_path / name, ExportOptions(**options))
    write()
    write()
    edit(tmp_path / edited)
    content = (tmp_path / edited).read_bytes()
    with pytest.raises(PTQ4VMError, match=rf"{edited} exists.*overwrite"):
        write()
    assert (tmp_path / edited).read_bytes() == content
    write(overwrite=True)
    assert (tmp_path / edited).read_bytes() != content


@pytest.mark.parametrize(("arguments", "message"), [
    ({"options": ExportOptions(outputs="alpha")}, "--outputs needs a frame size"),
    ({"options": ExportOptions("qonnx")}, "--target qonnx needs a frame size"),
    ({"path": "a.tflite"}, "a.tflite needs a frame size"),
    ({"height": 32}, "a height and a width"),
    ({"height": "a.onnx"}, "path="),
])  # fmt: skip
def test_the_file_for_every_size_has_few_options(arguments, message):
    with pytest.raises(PTQ4VMError, match=message):
        export(tiny.TinyMatting().eval(), **arguments)


@pytest.mark.slow
@pytest.mark.parametrize("targets", [("openvino", "onnxruntime"), ("onnxruntime", "openvino")])
def test_two_targets_get_two_files_and_matting_takes_the_right_one(tmp_path, monkeypatch, targets):
    qconfig = find_target("openvino").fit(QConfig())
    network = calibrated(tiny.TinyMatting().eval().requires_grad_(False), qconfig, SIZE)
    save_quantized(network, qconfig, tmp_path / "quantized.safetensors", {})
    for target in (*targets, *targets):
        assert cli.main(["export", str(tmp_path), "--target", target]) == 0
    files = {path.name: ExportedNetwork(path).runtime for path in tmp_path.glob("*.onnx")}
    assert files == {"model.onnx": "openvino", "model_onnxruntime.onnx": "onnxruntime"}
    assert open_model(tmp_path).path.name == "model.onnx"
    assert open_model(tmp_path, runtime="onnxruntime").path.name == "model_onnxruntime.onnx"
    monkeypatch.setattr("ptq4vm.matting.runtimes.sessions.is_arm", lambda: True)
    assert open_model(tmp_path).path.name == "model_onnxruntime.onnx"


@pytest.mark.slow
def test_a_file_with_a_black_foreground_is_not_written(tmp_path, monkeypatch):
    forward_frame = ExportedNetwork.forward_frame

    def blacken(self, src, state):
        output = forward_frame(self, src, state)
        return output._replace(fgr=0 * output.fgr)

    monkeypatch.setattr(ExportedNetwork, "forward_frame", blacken)
    with pytest.raises(PTQ4VMError, match=r"exported foreground .*--tolerance"):
        export(PerFrame().eval(), *SIZE, tmp_path / "a.onnx")
    assert not list(tmp_path.iterdir())
    export(PerFrame().eval(), *SIZE, tmp_path / "a.onnx", ExportOptions(outputs="alpha"))
