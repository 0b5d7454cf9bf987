"""Fuzz tests: every mutated file is accepted or raises `PTQ4VMError`, without hanging."""

import copy
import io
import json
import shutil

import onnx
import pytest
import tiny
import torch
from fuzzing import SLOW, fuzz, mutate_bytes, mutate_proto, mutate_safetensors, mutate_text
from jobs import contents, execute, make_data, quantize, write_clips
from onnx import TensorProto, helper, numpy_helper
from safetensors.torch import save

from ptq4vm.data import EvaluationTree
from ptq4vm.data.storage import CheckedFiles, read_tensors, write_tensors
from ptq4vm.deploy import ExportedNetwork, ExportOptions, Speed, export_onnx
from ptq4vm.graph import load_quantized, quantize_network, quantized_layers, save_quantized
from ptq4vm.models.weights import load_weights
from ptq4vm.quantizers import QConfig, activation_quantizers, observing
from ptq4vm.results.rows import write_speeds

CHECKPOINTS, WEIGHTS, GRAPHS, CACHES = 500, 150, 300, 250
"""Number of mutations; `WEIGHTS` counts for each of three file types."""


@pytest.fixture(scope="module")
def checkpoint(tmp_path_factory):
    torch.manual_seed(0)
    qconfig = QConfig("W4A8", range_method="minmax")
    network = quantize_network(tiny.TinyMatting().eval(), qconfig)
    with torch.no_grad(), observing(activation_quantizers(network)):
        network.unroll(torch.rand(1, 2, 3, 32, 32))
    for layer in quantized_layers(network).values():
        layer.fix_()
    path = tmp_path_factory.mktemp("fuzz") / "tiny.safetensors"
    save_quantized(network, qconfig, path, {})
    return path.read_bytes()


def test_changed_checkpoints(checkpoint, tmp_path):
    path = tmp_path / "changed.safetensors"

    def attempt(data):
        path.write_bytes(data)
        network, _ = load_quantized(path)
        network.unroll(torch.rand(1, 2, 3, 32, 32))
        return True

    accepted = fuzz(CHECKPOINTS, lambda draw: mutate_safetensors(checkpoint, draw), attempt)
    assert accepted < CHECKPOINTS / 2


def weights_graph(network):
    """Create an ONNX file of the network's convolution weights."""
    convolutions = [module for module in network.modules() if isinstance(module, torch.nn.Conv2d)]
    nodes = []
    tensors = []
    last = "src"
    for number, conv in enumerate(convolutions):
        bias = torch.zeros(len(conv.weight)) if conv.bias is None else conv.bias
        weight_name, bias_name = f"onnx::Conv_weight{number}", f"onnx::Conv_bias{number}"
        tensors.append(numpy_helper.from_array(conv.weight.detach().numpy(), weight_name))
        tensors.append(numpy_helper.from_array(bias.detach().numpy(), bias_name))
        inputs = [last, weight_name, bias_name]
        last = f"y{number}"
        nodes.append(helper.make_node("Conv", inputs, [last], name=f"Conv_{number}"))
    src = helper.make_tensor_value_info("src", TensorProto.FLOAT, [1, 3, 32, 32])
    out = helper.make_tensor_value_info(last, TensorProto.FLOAT, None)
    return helper.make_model(helper.make_graph(nodes, "weights", [src], [out], tensors))


def mutate_state(state, draw):
    """Put an unexpected tensor or value into a state dict and serialize it."""
    name = draw.choice(list(state))
    value = state[name]
    odd = [
        value.to_sparse(), value.to("meta"), value.double(), value.long(),
        value.to(torch.complex64), value[None], value * float("nan"), value.numpy().tolist(), None,
        "text", 3, [value], {"a": value}, value.to(torch.bool), value.to(torch.float8_e4m3fn),
        torch.quantize_per_tensor(value.float(), 0.1, 0, torch.qint8),
    ]  # fmt: skip
    key = draw.choice([name, name, "x", 3])
    changed = {**state, key: draw.choice(odd)}
    prefixed = {f"module.{key}": value for key, value in changed.items()}
    content = draw.choice([changed, {"state_dict": changed}, list(changed.values()), prefixed])
    buffer = io.BytesIO()
    torch.save(content, buffer)
    return buffer.getvalue()


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("suffix", [".pth", ".safetensors", ".onnx"])
def test_changed_weights(tmp_path, suffix):
    network = tiny.TinyMatting().eval()
    state = {name: value.clone() for name, value in network.state_dict().items()}
    path = tmp_path / f"changed{suffix}"
    graph = weights_graph(network)
    buffer = io.BytesIO()
    torch.save(state, buffer)

    def mutate(draw):
        if suffix == ".onnx":
            return mutate_proto(graph, draw)
        if suffix == ".safetensors":
            return mutate_safetensors(save(state), draw)
        if draw.random() < 0.5:
            return mutate_bytes(buffer.getvalue(), draw)
        return mutate_state(state, draw)

    def attempt(data):
        path.write_bytes(data)
        load_weights(tiny.TinyMatting().eval(), path)
        return True

    fuzz(WEIGHTS, mutate, attempt)


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_changed_exported_graphs(tmp_path):
    options = ExportOptions(target="onnxruntime")
    path = export_onnx(tiny.TinyMatting().eval(), 32, 32, tmp_path / "graph.onnx", options)
    model = onnx.load(path)
    description = json.loads(model.metadata_props[0].value)

    def mutate(draw):
        if draw.random() < 0.5:
            return mutate_proto(model, draw)
        changed = copy.deepcopy(model)
        changed.metadata_props[0].value = mutate_text(description, draw)
        return changed.SerializeToString()

    def attempt(data):
        path.write_bytes(data)
        network = ExportedNetwork(path, threads=1)
        network.unroll(torch.rand(1, 2, 3, 32, 32))
        return True

    fuzz(GRAPHS, mutate, attempt)


def make_run(root):
    """Quantize the tiny network, and remove the evaluation clips; return the run folder."""
    write_clips(root)
    weights = str(tiny.save_weights(root / "tiny.safetensors"))
    data = make_data(root / "cache", root=root, source=EvaluationTree("clips"), evaluation="judged")
    run = quantize(data, root / "run", "tiny", weights, bits=["auto"]).folder
    shutil.rmtree(root / "judged")
    timed = [Speed("a", "W4A8", "torch", "", 1.0, 1.0, 1.0, 2.0, 1.0)]
    write_speeds(run / "speed.json", timed, {"size": "32x48"})
    return run


@SLOW
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_changed_run_folders(count, tmp_path, capsys):
    whole = make_run(tmp_path)
    folder = tmp_path / "runs" / "changed"
    report = tmp_path / "r.html"
    assert execute(f"report {whole} --out {report}") == 0
    names = [name for name in contents(whole) if name.endswith((".json", ".csv"))]
    cells = ["", "x", "inf", "nan", "1e308", "-1", "1" * 5000, '"', "\0", ",,"]

    def mutate(draw):
        name = draw.choice(names)
        data = (whole / name).read_bytes()
        if name.endswith(".csv"):
            table = [line.split(",") for line in data.decode().split("\n")]
            row = draw.choice(table)
            row[draw.randrange(len(row))] = draw.choice(cells)
            structured = "\n".join(map(",".join, table)).encode()
        else:
            structured = mutate_text(json.loads(data), draw).encode()
        return name, structured if draw.random() < 0.75 else mutate_bytes(data, draw)

    def attempt(changed):
        name, data = changed
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(whole, folder)
        (folder / name).write_bytes(data)
        lines = (
            f"runs {folder.parent}",
            f"compare {folder} {whole}",
            f"report {folder} --out {report}",
        )
        codes = [execute(line) for line in lines]
        assert set(codes) <= {0, 2}
        assert "Traceback" not in capsys.readouterr().err
        return codes == [0, 0, 0]

    fuzz(count, mutate, attempt)


def test_changed_caches_are_remade(tmp_path):
    path = tmp_path / "set" / "teacher" / "00000.safetensors"
    path.parent.mkdir(parents=True)
    tensors = {"pha": torch.rand(2, 1, 4, 4), "flow": torch.zeros(0, 2, 4, 4)}
    write_tensors(path, {**tensors, "src": torch.ones(3).byte()})
    data = path.read_bytes()

    def mutate(draw):
        return data if draw.random() < 0.02 else mutate_safetensors(data, draw)

    def attempt(changed):
        path.write_bytes(changed)
        whole = CheckedFiles().is_whole(path, ["pha"])
        if whole:
            read_tensors(path)
        return whole

    fuzz(CACHES, mutate, attempt)
