"""Networks that can't be exported are refused before they are calibrated."""

import pytest
from jobs import make_data, quantize
from torch import nn
from torch.nn import functional as F

from ptq4vm.deploy import export
from ptq4vm.deploy.dry_run import check_exportable
from ptq4vm.errors import PTQ4VMError
from ptq4vm.models import from_module


class Folds(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(3, 1, 1)

    def forward(self, src):
        patches = F.unfold(self.conv(src), 3, padding=1)
        return F.fold(patches, src.shape[2:], 3, padding=1).sigmoid()


def test_the_operation_is_named(capfd):
    check_exportable(from_module(nn.Conv2d(3, 1, 1), (32, 48), name="plain"))
    with pytest.raises(PTQ4VMError, match=r"folds .*col2im"):
        check_exportable(from_module(Folds(), (32, 48), name="folds"))
    assert capfd.readouterr().out == ""


def test_export_names_it_without_printing_the_graph(capfd, tmp_path):
    with pytest.raises(PTQ4VMError, match="col2im"):
        export(from_module(Folds(), (32, 48), name="folds"), 32, 48, tmp_path / "a.onnx")
    assert capfd.readouterr().out == ""


def test_quantize_refuses_them_before_it_prepares_the_data(tmp_path, cache):
    network = from_module(Folds(), (32, 48), name="folds")
    with pytest.raises(PTQ4VMError, match="col2im"):
        quantize(make_data(cache), tmp_path, network, target="openvino", export=True)
    assert not list(tmp_path.rglob("*.safetensors"))
