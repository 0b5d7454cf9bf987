"""Tests of the exporter based on torch.export, against the one based on TorchScript."""

import subprocess
import sys

import pytest
import torch
from networks import SIZE, Small, calibrated, calibrated_network, export_every_size, random_network
from windows import WindowMatting

from ptq4vm.deploy import ExportedNetwork, ExportOptions, export_onnx
from ptq4vm.deploy.onnx.exporters import has_torchscript_exporter
from ptq4vm.errors import PTQ4VMError
from ptq4vm.models import from_module
from ptq4vm.quantizers import QConfig
from ptq4vm.settings.targets import find_target

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not has_torchscript_exporter(), reason="nothing to compare with"),
]


@pytest.fixture
def compare(tmp_path, monkeypatch):
    def compare(write, sizes):
        old = ExportedNetwork(write(tmp_path / "old.onnx"))
        monkeypatch.delattr(torch.onnx, "register_custom_op_symbolic")
        new = ExportedNetwork(write(tmp_path / "new.onnx"))
        torch.manual_seed(0)
        for size in sizes:
            clip = torch.rand(1, 2, 3, *size)
            assert (new.unroll(clip).pha - old.unroll(clip).pha).abs().mean() < 1e-5
        assert new.layers["int8"] == old.layers["int8"]
        assert b".py" not in new.path.read_bytes()[:20000]

    return compare


@pytest.mark.parametrize("target", ["openvino", "onnxruntime", "qonnx"])
def test_same_alpha_and_integer_layers_at_one_size(compare, target):
    network = calibrated(Small(), find_target(target).fit(QConfig(range_method="minmax")), SIZE)
    compare(lambda path: export_onnx(network, *SIZE, path, ExportOptions(target)), [SIZE])


@pytest.mark.stress
def test_same_alpha_of_a_traced_network_with_deformable_convolutions(compare):
    network = from_module(WindowMatting().eval(), (40, 56), name="windows", own_size=True)
    compare(lambda path: export_every_size(network, path, "onnxruntime"), [SIZE, (37, 51)])


# One case isn't for stress alone: a release of PyTorch can make this exporter the only one.
@pytest.mark.parametrize(
    ("target", "is_quantized"),
    [("openvino", True), pytest.param("onnxruntime", False, marks=pytest.mark.stress)],
)
def test_same_alpha_and_integer_layers_of_rvm_at_every_size(compare, target, is_quantized):
    placement = "full" if find_target(target).output_grids else "deploy"
    network = calibrated_network(placement=placement) if is_quantized else random_network()
    network.downsample_ratio = 0.7
    compare(lambda path: export_every_size(network, path, target), [(75, 101)])


def test_what_the_exporter_lacks_is_named(tmp_path, monkeypatch):
    monkeypatch.delattr(torch.onnx, "register_custom_op_symbolic")
    with pytest.raises(PTQ4VMError, match="opset 13"):
        export_onnx(Small(), *SIZE, tmp_path / "a.onnx", ExportOptions(opset=13))


def test_export_is_imported_without_the_torchscript_exporter():
    code = """
import sys, torch.onnx
del torch.onnx.register_custom_op_symbolic, torch.onnx.symbolic_helper
sys.modules["torch.onnx.symbolic_helper"] = None
import ptq4vm.deploy.onnx.any_size, ptq4vm.deploy.checked_export
"""
    subprocess.run([sys.executable, "-c", code], check=True)
