"""Tests of models for LiteRT."""

import json
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import tiny
import torch
from jobs import make_data, quantize
from networks import calibrated, calibrated_network, random_network, without_lowest_code
from safetensors.torch import save_file
from torch import nn
from torch.nn import functional as F
from torchvision.ops import Permute

from ptq4vm import cli
from ptq4vm.deploy import ExportedNetwork, ExportOptions, export, measure_parity
from ptq4vm.deploy.dry_run import check_exportable
from ptq4vm.deploy.levels import to_frame
from ptq4vm.deploy.litert.translate import export_litert
from ptq4vm.deploy.rewrites import as_written
from ptq4vm.errors import ModelError, PTQ4VMError
from ptq4vm.graph import quantized_layers
from ptq4vm.matting import open_model
from ptq4vm.matting.runtimes.exported_files import is_exported
from ptq4vm.models import create_model
from ptq4vm.models.base import Block, MattingModel
from ptq4vm.quantizers import QConfig
from ptq4vm.video import open_writer

litert = pytest.importorskip("ai_edge_litert.interpreter", reason="needs the extra litert")
schema = pytest.importorskip("ai_edge_litert.schema_py_generated")
OPTIONS = ExportOptions("litert")
SIZE = (33, 46)
HALF_A_LEVEL = 0.51 / 255


def tiny_network():
    torch.manual_seed(0)
    return tiny.TinyMatting().eval().requires_grad_(False)


def random_clip(size, frames=3):
    generator = torch.Generator().manual_seed(0)
    return torch.randint(0, 256, (1, frames, 3, *size), generator=generator) / 255


def run_both(network, size, path, options=OPTIONS):
    """Return the outputs of the exported model and of PyTorch for a clip."""
    exported = ExportedNetwork(export_litert(network, *size, path, options))
    with torch.no_grad():
        return exported.unroll(random_clip(size)), network.unroll(random_clip(size))


def is_one_partition(path):
    """Return whether one call of XNNPACK computes all outputs from the inputs."""
    model = litert.Interpreter(str(path))
    model.allocate_tensors()
    (delegate,) = (op for op in model._get_ops_details() if op["op_name"] == "DELEGATE")
    inputs = {port["index"] for port in model.get_input_details()}
    outputs = {port["index"] for port in model.get_output_details()}
    return inputs <= set(delegate["inputs"]) and outputs == set(delegate["outputs"])


@pytest.fixture(scope="module")
def path(tmp_path_factory):
    folder = tmp_path_factory.mktemp("litert")
    return export_litert(tiny_network(), *SIZE, folder / "tiny.tflite", OPTIONS)


class Wrapped(MattingModel):
    """Network whose foreground is a function of the frame, enlarged to the frame's size."""

    name = "wrapped"

    def __init__(self, function):
        super().__init__()
        self.function = function
        self.gain = nn.Parameter(torch.tensor(0.9))

    def blocks(self):
        return (Block("all", ("src",), ("fgr", "pha"), self._matte),)

    def _matte(self, src):
        fgr = F.interpolate(self.gain * self.function(src), src.shape[2:], mode="bilinear")
        fgr = fgr.clamp(0, 1)
        return fgr, fgr[:, 2:3]

    def initial_state(self, src):
        return ()


def convolutions(**options):
    return nn.Sequential(nn.Conv2d(3, 6, 1), nn.Conv2d(6, 12, **options), nn.Conv2d(12, 3, 1))


class Gated(nn.Module):
    """Normalization as RVM's, and a gate on pooled features whose channels differ in scale."""

    def __init__(self):
        super().__init__()
        self.first, self.gate, self.last = (nn.Conv2d(3, 3, 1) for _ in range(3))
        self.gate.weight.data *= torch.tensor([4.0, 1.0, 0.1]).view(3, 1, 1, 1)

    def forward(self, x):
        x = self.first(x / torch.tensor([0.5, 0.6, 0.7]).view(3, 1, 1))
        return self.last(x * self.gate(F.adaptive_avg_pool2d(x, 1)).sigmoid()) + 0.5


class LinearGate(nn.Module):
    def __init__(self):
        super().__init__()
        self.gate = nn.Sequential(nn.Linear(3, 5), prelu(5), nn.Linear(5, 3, bias=False))

    def forward(self, x):
        gate = self.gate(F.avg_pool2d(x, SIZE).flatten(1))
        return x * (4 * gate).softmax(1).view(1, 3, 1, 1).expand_as(x)


class Shuffle(nn.Module):
    def forward(self, x):
        return x.unflatten(1, (2, 3)).transpose(1, 2).flatten(1, 2)


def prelu(channels):
    layer = nn.PReLU(channels)
    nn.init.uniform_(layer.weight, -1, -0.1)
    return layer


def interleave_rows(x):
    rows = [part.permute(0, 2, 3, 1).reshape(1, SIZE[0], 1, -1) for part in (x, 1 - x)]
    joined = torch.cat(rows, 2).reshape(1, 2 * SIZE[0], SIZE[1], 3).permute(0, 3, 1, 2)
    return joined[:, :, : SIZE[0]]


def unsure(x):
    return (1 - (4 * x).softmax(1).max(1)[0]).unsqueeze(1).expand_as(x) * x


def squashed(*layers):
    return nn.Sequential(*layers, nn.Sigmoid())


FUNCTIONS = {
    "linear gate": LinearGate,
    "shuffle": lambda: squashed(nn.Conv2d(3, 6, 1), Shuffle(), nn.Conv2d(6, 3, 1)),
    "slopes": lambda: squashed(nn.Conv2d(3, 3, 3), nn.LeakyReLU(0.7), prelu(3)),
    "confidence": lambda: unsure,
    "softmax of rows": lambda: lambda x: 9 * x.softmax(2),
    "sums": lambda: lambda x: x * x.sum(-1)[..., None] / 40 * x.mean((2, 3))[:, :, None, None],
    "other colors": lambda: lambda x: x.flip(1) * x[:, [1, 2, 0]] * x[:, -1].unsqueeze(1),
    "rows joined with channels last": lambda: interleave_rows,
    "turned": lambda: lambda x: x.transpose(2, 3),
    "reshaped": lambda: lambda x: x.reshape(1, 3, 66, 23),
    "channels last": lambda: squashed(
        Permute([0, 2, 3, 1]), nn.Linear(3, 3), Permute([0, 3, 1, 2])
    ),
    "aligned corners": lambda: nn.UpsamplingBilinear2d(scale_factor=2),
    "transposed": lambda: squashed(nn.ConvTranspose2d(3, 3, 2, 2)),
    "transposed and padded": lambda: squashed(
        nn.ConvTranspose2d(3, 3, (3, 4), 2, (1, 0), 1, bias=False)
    ),
    "stride": lambda: convolutions(kernel_size=5, stride=2, padding=2),
    "no padding": lambda: convolutions(kernel_size=(3, 2), stride=(2, 1)),
    "dilated depthwise": lambda: convolutions(kernel_size=3, padding=2, dilation=2, groups=6),
    "groups": lambda: convolutions(kernel_size=3, padding=1, groups=2),
    "maximum": lambda: nn.Sequential(nn.Conv2d(3, 3, 1), nn.ReLU(), nn.MaxPool2d(3, 2, 1)),
    "average with zeros": lambda: nn.AvgPool2d(3, 1, 1),
    "average to the edge": lambda: nn.AvgPool2d(2, ceil_mode=True, count_include_pad=False),
    "scale of no whole size": lambda: nn.Upsample(scale_factor=0.4, mode="bilinear"),
    "padding": lambda: nn.ZeroPad2d((1, 2, 3, 0)),
    "crop": lambda: lambda x: x[:, :, 2:-3, -20:],
    "means": lambda: lambda x: x * x.mean(1, keepdim=True) / F.adaptive_avg_pool2d(x, 1),
    "gates": lambda: lambda x: F.hardsigmoid(9 * x - 4) * F.hardswish(x).clamp(0.1, 0.5),
}


@pytest.mark.parametrize("name", FUNCTIONS)
def test_an_operator_computes_as_in_pytorch(name, tmp_path):
    torch.manual_seed(0)
    network = Wrapped(FUNCTIONS[name]()).eval()
    output, expected = run_both(network, SIZE, tmp_path / "a.tflite")
    assert float(expected.fgr.std((3, 4)).max()) > 0.01, "the picture isn't constant"
    torch.testing.assert_close(output.fgr, expected.fgr, atol=HALF_A_LEVEL, rtol=0)
    torch.testing.assert_close(output.pha, expected.pha, atol=HALF_A_LEVEL, rtol=0)
    assert is_one_partition(tmp_path / "a.tflite")


@pytest.mark.parametrize(("function", "operator"), [
    (lambda x: x.exp().sin(), "Exp, Sin"),
    (lambda x: F.interpolate(x, scale_factor=2.0), "Resize other than bilinear"),
    (lambda x: F.pad(x, (1, 1, 1, 1), mode="reflect"), "Pad other than with zeros"),
    (lambda x: F.max_pool2d(x - 1, 3, 2, 1), "MaxPool with this padding"),
    (lambda x: x[:, :, ::2], "Slice with a step"),
    (nn.ConvTranspose2d(3, 3, 2, groups=3), "ConvTranspose with groups"),
    (lambda x: x.transpose(0, 1).mean(0, keepdim=True) * x, "ReduceMean on a tensor of shape"),
    (lambda x: x @ x, "MatMul with weights that change"),
])  # fmt: skip
def test_an_operator_that_cannot_be_written_is_named(function, operator):
    with pytest.raises(PTQ4VMError, match=f"wrapped .*LiteRT.* {operator}"):
        check_exportable(Wrapped(function).eval(), OPTIONS)


@pytest.mark.parametrize("name", ["linear gate", "shuffle", "slopes", "channels last", "groups"])
def test_operators_of_small_networks_work_between_quantized_layers(name, tmp_path):
    torch.manual_seed(0)
    layers = squashed(nn.Conv2d(3, 3, 1), FUNCTIONS[name](), nn.Conv2d(3, 3, 1))
    config = QConfig("W8A8", placement="full", depthwise_granularity="per_tensor")
    network = calibrated(Wrapped(layers).eval().requires_grad_(False), config, SIZE)
    output, expected = run_both(without_lowest_code(network), SIZE, tmp_path / "a.tflite")
    assert float((output.fgr - (255 * expected.fgr).round() / 255).abs().mean()) < 1e-5
    assert is_one_partition(tmp_path / "a.tflite")


def test_a_quantized_model_and_its_state_equal_pytorch(tmp_path):
    config = QConfig("W8A8", placement="full", depthwise_granularity="per_tensor")
    network = calibrated(tiny_network(), config, SIZE)
    output, unchanged = run_both(network, SIZE, tmp_path / "a.tflite")
    with torch.no_grad():
        expected = without_lowest_code(network).unroll(random_clip(SIZE))
    assert not torch.equal(expected.pha, unchanged.pha), "it had codes of -128"
    assert float((output.pha - (255 * expected.pha).round() / 255).abs().mean()) < 1e-5
    assert float((output.state[0].movedim(3, 1) - expected.state[0]).abs().mean()) < 1e-5
    layers = quantized_layers(network).values()
    integer = sum(layer.output_quantizer is not None for layer in layers)
    assert 0 < integer < 4
    assert ExportedNetwork(tmp_path / "a.tflite").layers == {
        "int8": integer,
        "float32": 4 - integer,
    }


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["deep_guided_filter", "fast_guided_filter", "quantized"])
def test_rvm_with_its_refiner_is_one_partition(kind, tmp_path):
    if kind == "quantized":
        scheme = {"placement": "full", "depthwise_granularity": "per_tensor"}
        network = calibrated_network(scaled=True, **scheme)
    else:
        network = random_network(refiner=kind)
    network.downsample_ratio = 0.6
    options = ExportOptions("litert", outputs="alpha")
    output, expected = run_both(network, (107, 160), tmp_path / "a.tflite", options)
    assert float(expected.pha.std()) > 0.01, "alpha isn't constant"
    tolerance = 1e-2 if kind == "quantized" else 1e-5  # random weights amplify each rounding
    assert float((output.pha - (255 * expected.pha).round() / 255).abs().mean()) < tolerance
    assert is_one_partition(tmp_path / "a.tflite")


@pytest.mark.parametrize("name", ["stride", "dilated depthwise", "groups", "maximum", "gated"])
@pytest.mark.parametrize("bits", [8, 32])
def test_the_file_keeps_the_specification_and_suits_gpus_and_npus(name, bits, tmp_path):
    torch.manual_seed(0)
    network = Wrapped(Gated() if name == "gated" else FUNCTIONS[name]()).eval()
    if bits == 8:
        config = QConfig("W8A8", placement="full", depthwise_granularity="per_tensor")
        network = calibrated(network.requires_grad_(False), config, SIZE)
    output, expected = run_both(network, SIZE, tmp_path / "a.tflite")
    assert float((output.fgr - expected.fgr).abs().mean()) < 1 / 255

    content = np.fromfile(tmp_path / "a.tflite", np.uint8)
    model = schema.ModelT.InitFromPackedBuf(content)
    (graph,) = model.subgraphs
    for tensor in graph.tensors:
        if (values := model.buffers[tensor.buffer].data) is not None:
            assert (values.ctypes.data - content.ctypes.data) % 16 == 0
            assert tensor.type != schema.TensorType.INT8 or values.view(np.int8).min() >= -127
    names = {code: name for name, code in vars(schema.BuiltinOperator).items() if name.isupper()}
    for operator in graph.operators:
        code = model.operatorCodes[operator.opcodeIndex]
        kind, x = names[code.builtinCode], graph.tensors[operator.inputs[0]]
        assert kind != "DIV", "LiteRT's GPU divides its padding of zeros too"
        assert kind != "DEQUANTIZE" or len(x.quantization.scale) == 1, "for Qualcomm's NPU"
        # From tflite/tools/versioning/op_version.cc.
        versions = {"RESIZE_BILINEAR": 3, "DEPTHWISE_CONV_2D": 2}
        if x.type == schema.TensorType.INT8:
            versions = {"CONV_2D": 3, "DEPTHWISE_CONV_2D": 3, "RESHAPE": 1}
        elif kind == "CONV_2D":
            versions = {"CONV_2D": 1}
        if kind == "CONV_2D" and graph.tensors[operator.inputs[1]].shape[3] < x.shape[3]:
            assert x.type != schema.TensorType.INT8, "LiteRT's GPU computes such groups wrongly"
            versions = {"CONV_2D": 6}
        assert code.version == versions.get(kind, 2 if x.type == schema.TensorType.INT8 else 1)


@pytest.mark.parametrize(("name", "package"), [
    ("a.tflite", "ai_edge_litert"), pytest.param("a.pte", "executorch", marks=pytest.mark.slow),
])  # fmt: skip
def test_the_default_calibration_runs_as_integers_on_phones(name, package, tmp_path):
    pytest.importorskip(package)
    network = calibrated(tiny_network(), QConfig("W8A8"), SIZE)
    exported = export(network, *SIZE, tmp_path / name)
    written, src = as_written(network, exported.target), torch.rand(30, 3, *SIZE)
    assert measure_parity(written, ExportedNetwork(exported.path), src).mean < 1e-4
    assert ExportedNetwork(exported.path).layers == {"int8": 2, "float32": 2}
    assert len(exported.float_layers) == 2


@pytest.mark.slow
def test_only_the_lowest_code_is_written_as_another(tmp_path):
    config = QConfig("W8A8", placement="full", depthwise_granularity="per_tensor")
    network = calibrated(tiny_network(), config, SIZE)
    exported = ExportedNetwork(export(network, *SIZE, tmp_path / "a.tflite", OPTIONS).path)
    src = torch.rand(30, 3, *SIZE)
    assert measure_parity(without_lowest_code(network), exported, src).mean < 1e-6


def test_an_app_finds_bytes_with_channels_last_by_their_names(path):
    run = litert.Interpreter(str(path)).get_signature_runner("serving_default")
    src = random_clip(SIZE, frames=1)
    frame = (255 * src[0]).round().byte().movedim(1, 3).numpy()
    outputs = run(src=frame, r1i=np.zeros((1, 17, 23, 8), np.float32))
    assert outputs.keys() == {"fgr", "pha", "r1o"}
    assert (outputs["pha"].shape, outputs["pha"].dtype) == ((1, *SIZE, 1), np.uint8)
    expected = 255 * tiny_network().unroll(src).pha[0, 0, 0]
    np.testing.assert_allclose(outputs["pha"][0, ..., 0], expected, atol=0.51)


def test_threads_matte_at_the_same_time(path):
    frames = np.random.default_rng(0).integers(0, 256, (12, *SIZE, 3), np.uint8)
    matte = open_model(path).open(SIZE, threads=1, streams=2)
    expected = [matte(frame, None)[1] for frame in frames]
    with ThreadPoolExecutor(4) as pool:
        alphas = list(pool.map(lambda frame: matte(frame, None)[1], frames))
    np.testing.assert_array_equal(alphas, expected)


def test_a_damaged_file_and_another_runtime_are_refused(path, tmp_path):
    assert is_exported(path)
    with pytest.raises(ModelError, match=r"tiny\.tflite .*openvino"):
        open_model(path, runtime="openvino")
    (tmp_path / "half.tflite").write_bytes(path.read_bytes()[:5000])
    with pytest.raises(ModelError, match=r"half\.tflite"):
        open_model(tmp_path / "half.tflite").open(SIZE)


def test_another_frame_size_gets_advice_that_litert_can_follow(path):
    with pytest.raises(ModelError, match=r"Export it for this size\.$"):
        open_model(path).open((32, 48))


@pytest.mark.slow
def test_evaluate_takes_videos_of_the_file_s_size_as_they_are(path, tmp_path):
    with open_writer(tmp_path / "clips" / "one", SIZE) as writer:
        for src in random_clip(SIZE)[0]:
            writer.write(to_frame(src))
    weights, scores = tmp_path / "tiny.safetensors", tmp_path / "scores.json"
    save_file(tiny_network().state_dict(), weights)
    command = ["evaluate", path, "--data", tmp_path / "clips", "--weights", weights]
    assert cli.main([*map(str, command), f"--json={scores}"]) == 0
    (row,) = json.loads(scores.read_text())["rows"]
    assert row["fidelity"]["mad"] < 1000 * HALF_A_LEVEL


@pytest.mark.slow
def test_export_chooses_litert_by_the_suffix(tmp_path, capsys):
    weights, path = tiny.save_weights(tmp_path / "tiny.safetensors"), tmp_path / "tiny.tflite"
    command = ["export", str(weights), "--network=tiny", "--size=32x48", "--outputs=alpha"]
    assert cli.main([*command, f"--out={path}"]) == 0
    assert "30 frames in litert" in capsys.readouterr().out
    assert ExportedNetwork(path).layout.outputs == ("pha", "r1o")


@pytest.mark.slow
@pytest.mark.stress
def test_torch_export_gives_a_graph_that_can_be_written_too(tmp_path, monkeypatch):
    monkeypatch.delattr(torch.onnx, "register_custom_op_symbolic", raising=False)
    network = calibrated_network(scaled=True, placement="full", depthwise_granularity="per_tensor")
    network.downsample_ratio = 0.6
    output, expected = run_both(network, (107, 160), tmp_path / "a.tflite")
    assert float((output.pha - expected.pha).abs().mean()) < 1e-2
    assert is_one_partition(tmp_path / "a.tflite")


@pytest.mark.slow
def test_quantize_names_missing_operators_before_it_calibrates(tmp_path, cache):
    with pytest.raises(PTQ4VMError, match=r"modnet .*InstanceNormalization"):
        quantize(make_data(cache), tmp_path, create_model("modnet"), target="litert", export=True)
    assert not list(tmp_path.rglob("*.safetensors"))
