"""Choice of the runtime on Arm, and the note on quantized models that run in float."""

import re
import sys
from pathlib import Path

import pytest
import tiny
import torch
from networks import calibrated
from packaging.markers import Marker

from ptq4vm import cli
from ptq4vm.deploy import ExportedNetwork, ExportOptions, export_onnx
from ptq4vm.graph import FINAL_CHECKPOINT, save_quantized
from ptq4vm.matting import open_model
from ptq4vm.matting.runtimes import cpu
from ptq4vm.quantizers import QConfig
from ptq4vm.settings.targets import find_target

SIZE = (32, 48)


def quantized(placement):
    torch.manual_seed(0)  # or the network would depend on the tests before
    config = QConfig("W8A8", placement=placement, depthwise_granularity="per_tensor")
    return calibrated(tiny.TinyMatting().eval().requires_grad_(False), config, SIZE)


def exported(folder, placement):
    return export_onnx(quantized(placement), *SIZE, folder / "a.onnx", ExportOptions("openvino"))


@pytest.fixture
def arm(monkeypatch):
    monkeypatch.setattr(cpu.platform, "machine", lambda: "aarch64")


@pytest.mark.parametrize("machine", ["aarch64", "arm64", "ARM64", "x86_64", "AMD64"])
def test_linux_macs_and_windows_on_arm_count_as_arm_and_get_onnx_runtime(machine, monkeypatch):
    monkeypatch.setattr(cpu.platform, "machine", lambda: machine)
    assert cpu.is_arm() == (machine not in ("x86_64", "AMD64"))
    for name in ("setup.cfg", "ptq4vm/matting/requirements.txt"):
        text = (Path(__file__).parents[4] / name).read_text(encoding="utf-8")
        (marker,) = re.findall("onnxruntime.*; (.*)", text)
        assert Marker(marker).evaluate({"platform_machine": machine}) == cpu.is_arm()


def test_features_of_an_arm_cpu_are_read(monkeypatch):
    cpuinfo = "processor\t: 0\nFeatures\t: fp asimd asimddp\nCPU part\t: 0xd0b\n"
    monkeypatch.setattr(cpu.Path, "read_text", lambda *_, **__: cpuinfo)
    assert cpu.cpu_features() == {"fp", "asimd", "asimddp"}


def test_onnx_runtime_is_preferred_on_arm(arm, tmp_path):
    path = exported(tmp_path, "full")
    assert open_model(path).why == f"onnxruntime: {path}"
    assert open_model(quantized("full")).why == "onnxruntime"


@pytest.mark.slow
def test_a_default_fit_runs_as_integers_on_arm(tmp_path, monkeypatch, cache):
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    network = quantized("deploy")
    network.target = "openvino"
    save_quantized(network, network.qconfig, tmp_path / FINAL_CHECKPOINT, {})
    assert cli.main(["export", str(tmp_path / FINAL_CHECKPOINT)]) == 0
    assert open_model(tmp_path / FINAL_CHECKPOINT).path == tmp_path / "model.onnx"

    monkeypatch.setattr(cpu.platform, "machine", lambda: "aarch64")
    backend = open_model(tmp_path / FINAL_CHECKPOINT)
    assert backend.why == "onnxruntime"
    assert backend.open(SIZE).session.count_layers()["int8"] > 0


def test_without_it_the_note_says_to_install_it(arm, tmp_path, monkeypatch):
    path = exported(tmp_path, "full")
    monkeypatch.setitem(sys.modules, "onnxruntime", None)
    assert open_model(path).runtime == "openvino"
    assert "runs in float" in open_model(path).why
    assert "Install onnxruntime" in open_model(path).why


@pytest.mark.parametrize("runtime", ["openvino", "onnxruntime"])
@pytest.mark.parametrize("placement", ["deploy", "full"])
def test_the_note_agrees_with_the_layers_that_the_runtime_reports(placement, runtime, tmp_path):
    path = exported(tmp_path, placement)
    in_float = ExportedNetwork(path, runtime).layers["int8"] == 0
    assert ("runs in float" in open_model(path, runtime=runtime).why) == in_float


def test_openvino_leaves_out_its_integer_kernels_on_arm(tmp_path, monkeypatch):
    qconfig = find_target("openvino").fit(QConfig())  # as integers also without VNNI
    network = calibrated(tiny.TinyMatting().eval().requires_grad_(False), qconfig, SIZE)
    path = export_onnx(network, *SIZE, tmp_path / "a.onnx", ExportOptions("openvino"))
    assert ExportedNetwork(path, "openvino").layers["int8"] > 0
    monkeypatch.setattr(cpu.platform, "machine", lambda: "aarch64")
    assert ExportedNetwork(path, "openvino").layers["int8"] == 0
