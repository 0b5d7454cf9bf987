"""Tests of ExecuTorch programs."""

from importlib import import_module

import numpy as np
import pytest
import torch
from networks import calibrated, calibrated_network, without_lowest_code
from torch import nn

from ptq4vm import matte_video
from ptq4vm.deploy import ExportedNetwork, ExportOptions, export_program
from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting import open_model
from ptq4vm.matting.runtimes.exported_files import is_exported
from ptq4vm.models.base import Block, MattingModel
from ptq4vm.quantizers import QConfig
from ptq4vm.video import open_frames, open_writer

pytest.importorskip("executorch.runtime", reason="needs the extra executorch")
# The import of ExecuTorch's compiler takes seconds.
pytestmark = pytest.mark.slow
OPTIONS = ExportOptions("executorch")
SIZE = (32, 48)


class Gated(MattingModel):
    """Small recurrent network with the operators of RVM that close cycles between delegates."""

    name = "gated"

    def __init__(self):
        super().__init__()
        self.stem = nn.Sequential(nn.Conv2d(3, 8, 3, 2, 1), nn.ReLU())
        self.gate = nn.Sequential(nn.AdaptiveAvgPool2d(1), nn.Conv2d(8, 8, 1), nn.Sigmoid())
        self.depthwise = nn.Conv2d(8, 8, 3, padding=1, groups=8)
        self.last = nn.Conv2d(11, 4, 1)

    def blocks(self):
        names = ("stem", "gate", "depthwise", "last")
        return (Block("all", ("src",), ("fgr", "pha"), self._matte, names, 0),)

    def _matte(self, src, state):
        x = self.stem(src)
        features, recurrent = self.depthwise(x * self.gate(x)).chunk(2, 1)
        state = (recurrent + state).tanh()
        small = nn.functional.avg_pool2d(src, 2, 2, ceil_mode=True, count_include_pad=False)
        x = self.last(torch.cat([features, state, small], 1)).sigmoid()
        x = nn.functional.interpolate(x, scale_factor=2.0, mode="bilinear")
        x = x[:, :, : src.shape[2], : src.shape[3]]
        return x[:, :3], x[:, 3:], state

    def initial_state(self, src):
        height, width = ((side + 1) // 2 for side in src.shape[2:])
        return (src.new_zeros(len(src), 4, height, width),)


def gated(placement=None, size=SIZE):
    torch.manual_seed(0)
    network = Gated().eval().requires_grad_(False)
    if placement is None:
        return network
    config = QConfig("W8A8", placement=placement, depthwise_granularity="per_tensor")
    return calibrated(network, config, size)


@pytest.mark.parametrize(("placement", "size", "layers", "tolerance"), [
    (None, (33, 47), {"int8": 0, "float32": 4}, 1e-6),
    ("full", SIZE, {"int8": 1, "float32": 3}, 1e-6),
])  # fmt: skip
def test_a_sequence_equals_pytorch(tmp_path, placement, size, layers, tolerance):
    network = gated(placement, size)
    exported = ExportedNetwork(export_program(network, *size, tmp_path / "gated.pte", OPTIONS))
    assert is_exported(exported.path)
    assert exported.runtime == "executorch"
    assert exported.layers == layers
    assert exported.size == size
    src = torch.rand(1, 5, 3, *size)
    with torch.no_grad():
        output = exported.unroll(src)
        expected = without_lowest_code(network).unroll(src)
    assert float((output.fgr - expected.fgr).abs().mean()) < tolerance
    assert float((output.pha - expected.pha).abs().mean()) < tolerance
    for state, expected_state in zip(output.state, expected.state, strict=True):
        assert float((state - expected_state).abs().mean()) < tolerance
    assert float(expected.pha.std()) > 1e-2, "alpha is not constant"


def test_channel_factors_cause_no_transposes(tmp_path, monkeypatch):
    backend = import_module("executorch.backends.xnnpack.xnnpack_preprocess")
    serialize, transposed = backend.serialize_xnnpack_binary, []

    def record(graph, *arguments):
        values = (getattr(x.xvalue_union, "tensor_value", x.xvalue_union) for x in graph.xvalues)
        shapes = {value.id_out: value.dims for value in values}
        nodes = (node.xnode_union for node in graph.xnodes)
        inputs = (shapes[node.input_id] for node in nodes if "Transpose" in type(node).__name__)
        transposed.append(sorted(shape for shape in inputs if np.prod(shape) > max(shape)))
        return serialize(graph, *arguments)

    monkeypatch.setattr(backend, "serialize_xnnpack_binary", record)
    network = gated("full")
    export_program(network, *SIZE, tmp_path / "plain.pte", OPTIONS)
    network.depthwise.output_scale = torch.rand(8, 1, 1) + 1
    export_program(network, *SIZE, tmp_path / "scaled.pte", OPTIONS)
    plain, scaled = transposed
    assert scaled == plain


def test_alpha_alone_is_the_same_alpha(tmp_path):
    options = ExportOptions("executorch", outputs="alpha")
    exported = ExportedNetwork(export_program(gated(), *SIZE, tmp_path / "alpha.pte", options))
    assert exported.layout.outputs == ("pha", "r1o")
    src = torch.rand(1, 3, 3, *SIZE)
    torch.testing.assert_close(exported.unroll(src).pha, gated().unroll(src).pha)


def test_a_quantized_rvm_reaches_the_compiler(tmp_path, monkeypatch):
    def stop(*_, **__):
        raise RuntimeError("traced")  # tracing and lowering RVM take a minute

    import_module("executorch.backends.xnnpack.partition.xnnpack_partitioner")
    monkeypatch.setattr(torch.export, "export", stop)
    network = calibrated_network(placement="full", depthwise_granularity="per_tensor")
    with pytest.raises(PTQ4VMError, match="traced"):
        export_program(network, 64, 96, tmp_path / "rvm.pte", OPTIONS)


def test_a_video_is_matted(tmp_path):
    path = export_program(gated(), *SIZE, tmp_path / "gated.pte", OPTIONS)
    frames = np.random.default_rng(0).integers(0, 255, (3, *SIZE, 3), np.uint8)
    with open_writer(tmp_path / "in", SIZE) as writer:
        for frame in frames:
            writer.write(frame)
    report = matte_video(path, tmp_path / "in", alpha=tmp_path / "alpha", cuts="off")
    assert report.frames == 3
    src = torch.from_numpy(frames).movedim(3, 1)[None] / 255
    expected = 255 * ExportedNetwork(path).unroll(src).pha[0, :, 0]
    mattes = np.stack(list(open_frames(tmp_path / "alpha")))
    np.testing.assert_allclose(mattes[..., 0], expected, atol=1)


def test_a_program_still_runs_after_another_was_opened_with_other_threads(tmp_path):
    path = export_program(gated(), *SIZE, tmp_path / "gated.pte", OPTIONS)
    pool = import_module("executorch.extension.pybindings.portable_lib")
    functions = {threads: open_model(path).open(SIZE, threads=threads) for threads in (1, 2)}
    path.unlink()
    frame = np.random.default_rng(0).integers(0, 255, (*SIZE, 3), np.uint8)
    src = torch.from_numpy(frame).movedim(2, 0)[None, None] / 255
    expected = 255 * gated().unroll(src).pha.squeeze()
    for threads in (1, 2, 1):
        _, alpha, _ = functions[threads](frame, None)
        np.testing.assert_allclose(alpha, expected, atol=1)
        assert pool._threadpool_get_thread_count() == threads


def test_opening_a_program_prints_nothing(tmp_path, capfd):
    path = export_program(gated(), *SIZE, tmp_path / "gated.pte", OPTIONS)
    capfd.readouterr()
    for threads in (1, 2):
        open_model(path).open(SIZE, threads=threads)
    assert capfd.readouterr() == ("", "")


def test_what_is_no_program_of_ours_is_refused(tmp_path):
    path = export_program(gated(), *SIZE, tmp_path / "gated.pte", OPTIONS)
    with pytest.raises(PTQ4VMError, match=r"gated\.pte .*openvino"):
        ExportedNetwork(path, "openvino")
    (tmp_path / "half.pte").write_bytes(path.read_bytes()[:1000])
    with pytest.raises(PTQ4VMError, match=r"executorch .*half\.pte"):
        ExportedNetwork(tmp_path / "half.pte")
    with pytest.raises(PTQ4VMError, match="placement is paper"):
        export_program(gated("paper"), *SIZE, tmp_path / "other.pte", OPTIONS)
    assert not (tmp_path / "other.pte").exists()
