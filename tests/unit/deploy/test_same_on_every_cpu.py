"""Tests that exported models avoid wrong integer kernels, whatever their target and description."""

import os
import subprocess
import sys

import numpy as np
import onnx
import onnxruntime
import pytest
import tiny
import torch
from networks import PerFrame, calibrated, export_every_size, graph_of
from torch import nn

from ptq4vm.deploy import ExportedNetwork, ExportOptions, export, export_onnx, measure_parity
from ptq4vm.deploy.onnx.saving import save_graph, stored_description
from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting import ExportedModel, open_model
from ptq4vm.matting.runtimes import cpu
from ptq4vm.matting.runtimes.integer_faults import IntegerFaults, pairs_may_saturate
from ptq4vm.matting.runtimes.sessions import open_session
from ptq4vm.models import from_module
from ptq4vm.quantizers import QConfig
from ptq4vm.quantizers.saturation import LARGEST_PAIR, largest_pair

SIZE = (32, 48)
SIGNED = {"activation_grid": "symmetric", "weight_range": "safe"}
FULL = QConfig(range_method="minmax", weight_range="full")


class Joined(PerFrame):
    """A convolution of a concatenation, then a linear layer."""

    def __init__(self):
        torch.manual_seed(0)
        super().__init__(
            first=nn.Conv2d(3, 13, 1), second=nn.Conv2d(16, 64, 3, padding=1), last=nn.Linear(64, 4)
        )

    def matte(self, src):
        features = self.second(torch.cat([self.first(src), src], 1))
        matte = (4 * self.last(features.permute(0, 2, 3, 1))).permute(0, 3, 1, 2).sigmoid()
        return matte[:, :3], matte[:, 3:]


def difference(network, exported):
    return measure_parity(network, exported, torch.rand(2, 3, *SIZE)).mean


@pytest.mark.parametrize("target", ["openvino", "onnxruntime", None])
def test_symmetric_activations_keep_their_integer_kernels(tmp_path, target):
    placement = "full" if target == "onnxruntime" else "deploy"
    network = calibrated(Joined(), QConfig(placement=placement, **SIGNED), SIZE)
    fixed = export_onnx(network, *SIZE, tmp_path / "fixed.onnx", ExportOptions(target))
    for path in (fixed, export_every_size(network, tmp_path / "any.onnx", target)):
        exported = ExportedNetwork(path, "openvino")
        assert difference(network, exported) < 1e-4
        assert exported.layers["int8"] >= 2


def test_a_file_with_signed_codes_runs_in_float_whatever_its_target(tmp_path):
    network = calibrated(Joined(), QConfig(**SIGNED), SIZE)
    path = export_onnx(network, *SIZE, tmp_path / "q.onnx", ExportOptions("tensorrt"))
    model = onnx.load(path)
    save_graph(model, path, stored_description(model) | {"target": "openvino", "exact_sums": False})
    assert difference(network, ExportedNetwork(path)) < 1e-5
    assert "signed activations" in ExportedModel(path).why


def test_states_of_eight_bits_are_no_signed_activations(tmp_path):
    network = calibrated(tiny.TinyMatting(), QConfig(weight_range="safe"), SIZE)
    network.state_bound = 1.0
    assert graph_of(network, tmp_path, size=SIZE, state_bits=8).layers["int8"] > 0


WITHOUT_VNNI = """
import numpy as np, openvino
from ptq4vm.matting import ExportedModel
frame = np.load("frame.npy")
alpha = ExportedModel("q.onnx").open(frame.shape[:2])(frame, None)[1] / 255
stateful = openvino.Core().compile_model("q.xml", "CPU", {"INFERENCE_PRECISION_HINT": "f32"})
src = np.float32(frame.transpose(2, 0, 1)[None] / 255).copy()
np.save("alphas.npy", [alpha, stateful(src)[0][0, 0]])
"""


@pytest.mark.slow
def test_large_weights_give_the_same_alpha_without_vnni(tmp_path):
    network = calibrated(Joined(), FULL, SIZE)
    assert "may saturate" in export(network, *SIZE, tmp_path / "q.onnx").storage
    export(network, *SIZE, tmp_path / "q.xml", ExportOptions(stateful=True))
    frame = np.random.default_rng(0).integers(128, 256, (*SIZE, 3), np.uint8)
    np.save(tmp_path / "frame.npy", frame)
    environment = os.environ | {"ONEDNN_MAX_CPU_ISA": "AVX2"}
    subprocess.run([sys.executable, "-c", WITHOUT_VNNI], cwd=tmp_path, env=environment, check=True)
    expected = network.matte(torch.from_numpy(frame).permute(2, 0, 1)[None] / 255)[1][0, 0]
    for alpha in np.load(tmp_path / "alphas.npy"):
        assert np.abs(alpha - expected.numpy(force=True)).mean() < 0.3 / 255


def test_the_reason_for_float_is_known_before_and_after_the_export(tmp_path, monkeypatch):
    monkeypatch.setattr(cpu, "cpu_features", lambda: {"avx2"})
    network = calibrated(Joined(), FULL, SIZE)
    path = export_onnx(network, *SIZE, tmp_path / "q.onnx")
    for model in (network, path):
        assert "no VNNI" in open_model(model, runtime="openvino").why


@pytest.mark.parametrize("shape", [(1, 1, 3, 3), (1, 3, 3, 3), (2, 4, 1, 1), (2, 5), (3, 1)])
def test_saturation_is_found_as_calibration_defines_it(shape):
    for seed in range(50):
        codes = np.random.default_rng(seed).integers(-90, 91, shape, np.int8)
        largest = largest_pair(torch.from_numpy(codes).float()).amax()
        assert pairs_may_saturate(codes) == (largest > LARGEST_PAIR)


class Grey(PerFrame):
    def matte(self, src):
        return src, self.conv(src[:, [0] * self.channels]).mean(1, True)


@pytest.mark.parametrize(("channels", "count"), [(1, 1), (4, 0)])
def test_a_single_input_channel_is_not_depthwise(tmp_path, channels, count):
    layer = nn.Conv2d(channels, 4, 3, padding=1, groups=channels)
    nn.init.constant_(layer.weight, 0.1)
    network = Grey(conv=layer)
    network.channels = channels
    path = export_onnx(calibrated(network, FULL, SIZE), *SIZE, tmp_path / "q.onnx")
    assert len(IntegerFaults(path.read_bytes()).saturating_weights()) == count


def test_onnx_runtime_computes_in_float_if_its_exact_kernels_refuse_a_file(tmp_path, monkeypatch):
    network = calibrated(PerFrame(), QConfig(placement="full"), SIZE)
    path = export_onnx(network, *SIZE, tmp_path / "q.onnx", ExportOptions("onnxruntime"))
    refusals, load = [RuntimeError("shared zero point")], onnxruntime.InferenceSession

    def refuse_once(*args, **options):
        if refusals:
            raise refusals.pop()
        return load(*args, **options)

    monkeypatch.setattr(onnxruntime, "InferenceSession", refuse_once)
    assert open_session(path, "onnxruntime", 1, exact_sums=True).count_layers()["int8"] == 0


@pytest.mark.parametrize("options", [{}, {"frame_bits": 8}, {"dynamic_size": True}])
def test_a_file_with_a_batch_mattes_one_clip(tmp_path, options):
    network = tiny.TinyMatting().eval()
    path = export_onnx(network, *SIZE, tmp_path / "b.onnx", ExportOptions(batch=2, **options))
    clip = np.random.default_rng(0).integers(0, 256, (3, *SIZE, 3), np.uint8)
    with torch.no_grad():
        expected = network.unroll(torch.from_numpy(clip).permute(0, 3, 1, 2)[None] / 255).pha
    opened, state = ExportedModel(path).open(SIZE), None
    for frame, target in zip(clip, expected[0, :, 0], strict=True):
        _, alpha, state = opened(frame, state)
        np.testing.assert_allclose(alpha, 255 * target, atol=0.51)


class Attending(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.attention = nn.Conv2d(3, 4, 1), nn.MultiheadAttention(4, 2)

    def forward(self, src):
        tokens = self.embed(src).flatten(2).permute(2, 0, 1)
        tokens = self.attention(tokens, tokens, tokens, need_weights=False)[0]
        return tokens.permute(1, 2, 0)[:, :1].reshape_as(src[:, :1]).sigmoid()


@pytest.mark.slow
def test_a_network_with_attention_has_a_digest_and_prints():
    networks = [from_module(Attending(), (8, 8), name="attending") for _ in range(2)]
    assert len({open_model(network, runtime="pytorch").digest() for network in networks}) == 2
    assert "out_proj" in repr(networks[0])


@pytest.mark.parametrize("values", [
    {"size": [10**9, 48]}, {"working_multiple": 10**12}, {"state_sizes": [[10**5] * 3]},
    {"states": []}, {"layout": {"states": 1, "batch": 10**9}},
])  # fmt: skip
def test_absurd_descriptions_are_refused(tmp_path, values):
    path = tmp_path / "q.onnx"
    export_onnx(tiny.TinyMatting().eval(), *SIZE, path, ExportOptions(dynamic_size=True))
    model = onnx.load(path)
    save_graph(model, path, stored_description(model) | values)
    with pytest.raises(PTQ4VMError, match=r"description|describes"):
        ExportedModel(path, "onnxruntime").open(SIZE)


@pytest.mark.parametrize(("size", "options", "message"), [
    ((16000, 16000), {}, "--size"), (SIZE, {"frames": 10**9}, "frames"),
    (SIZE, {"tolerance": float("inf")}, "tolerance"),
])  # fmt: skip
def test_absurd_exports_are_refused(tmp_path, size, options, message):
    with pytest.raises(PTQ4VMError, match=message):
        export(PerFrame(), *size, tmp_path / "q.onnx", **options)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "beside", "options"), [
    ("m.xml", "m.bin", ExportOptions(stateful=True)),
    ("m.onnx", "m.encodings", ExportOptions("aimet")),
])  # fmt: skip
def test_an_export_replaces_only_its_own_second_file(tmp_path, name, beside, options):
    network = calibrated(PerFrame(), QConfig(), SIZE)
    (tmp_path / beside).write_text("mine")
    with pytest.raises(PTQ4VMError, match=beside):
        export(network, *SIZE, tmp_path / name, options)
    assert (tmp_path / beside).read_text() == "mine"
    (tmp_path / beside).unlink()
    for _ in range(2):
        export(network, *SIZE, tmp_path / name, options)
