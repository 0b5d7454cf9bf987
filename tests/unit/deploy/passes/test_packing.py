"""Tests of 4-bit weights that are stored two in a byte."""

import numpy as np
import onnx
import pytest
import torch
from networks import SIZE, PerFrame, calibrated, export_every_size, open_session
from onnx import numpy_helper
from torch import nn

from ptq4vm.deploy import ExportedNetwork, ExportOptions, export_onnx
from ptq4vm.deploy.passes.byte_packing import pack_in_bytes
from ptq4vm.quantizers import QConfig
from ptq4vm.settings.targets import find_target


@pytest.mark.parametrize("axis", [0, 1])
@pytest.mark.parametrize(("span", "is_packed"), [(16, True), (17, False), (256, False)])
def test_codes_are_packed_where_a_channel_spans_16_and_come_back(axis, span, is_packed):
    generator = np.random.default_rng(0)
    lowest = generator.integers(-128, 129 - span, (64, 1))
    codes = np.moveaxis(lowest + generator.integers(0, span, (64, 96)), 0, axis).astype(np.int8)
    model = onnx.parser.parse_model(f"""
        <ir_version: 8, opset_import: ["": 13]>
        weights () => (float[?, ?] y) {{ y = DequantizeLinear <axis = {axis}> (codes, scale) }}
    """)
    model.graph.initializer.append(numpy_helper.from_array(codes, "codes"))
    model.graph.initializer.append(numpy_helper.from_array(np.ones(64, np.float32), "scale"))
    pack_in_bytes(model)
    assert ("codes" not in [tensor.name for tensor in model.graph.initializer]) == is_packed
    (values,) = open_session(model.SerializeToString()).run(None, {})
    np.testing.assert_array_equal(values, codes)


@pytest.mark.slow
@pytest.mark.parametrize("target", ["openvino", "onnxruntime"])
@pytest.mark.parametrize("any_size", [False, True])
def test_packed_model_is_smaller_with_the_same_integer_layers_and_alpha(
    target, any_size, tmp_path, monkeypatch
):
    layers = [nn.Conv2d(3, 64, 1), nn.ReLU(), nn.Conv2d(64, 96, 3, padding=1), nn.ReLU()]
    network = PerFrame(conv=nn.Sequential(*layers, nn.Conv2d(96, 4, 1)))
    qconfig = QConfig("W4A8", range_method="minmax", weight_grid="affine")
    network = calibrated(network, find_target(target).fit(qconfig), SIZE)

    def write(path):
        if any_size:
            return ExportedNetwork(export_every_size(network, path, target))
        return ExportedNetwork(export_onnx(network, *SIZE, path, ExportOptions(target)))

    packed = write(tmp_path / "packed.onnx")
    monkeypatch.setattr("ptq4vm.deploy.onnx.export.pack_in_bytes", lambda model: None)
    wide = write(tmp_path / "wide.onnx")
    assert packed.path.stat().st_size < 0.65 * wide.path.stat().st_size
    src = torch.rand(1, 3, *SIZE)
    assert torch.equal(packed.forward_frame(src, ()).pha, wide.forward_frame(src, ()).pha)
    assert packed.layers == wide.layers
    assert packed.layers["int8"] > 0
