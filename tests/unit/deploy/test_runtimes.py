"""Tests of exported graphs as matting networks, of invalid graphs, and of integer kernels."""

import importlib
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import onnx
import pytest
import torch
from networks import PerFrame, calibrated, calibrated_network, graph_of

from ptq4vm.deploy import (
    ExportedNetwork,
    ExportOptions,
    choose_downsample_ratio,
    export_onnx,
    measure_parity,
)
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import network_facts
from ptq4vm.matting import matte
from ptq4vm.matting.runtimes import cpu
from ptq4vm.matting.runtimes.exported_files import is_exported
from ptq4vm.matting.runtimes.integer_faults import IntegerFaults
from ptq4vm.matting.runtimes.sessions import open_session
from ptq4vm.phases import MattingModule
from ptq4vm.quantizers import QConfig
from ptq4vm.quantizers.saturation import fit_pairs, largest_pair

SIZE = (48, 64)


@pytest.fixture(scope="module")
def graph(random_rvm, tmp_path_factory):
    path = tmp_path_factory.mktemp("graphs") / "float.onnx"
    return export_onnx(random_rvm, *SIZE, path, ExportOptions(target="onnxruntime"))


@pytest.mark.parametrize("runtime", ["onnxruntime", "openvino"])
@pytest.mark.slow
def test_a_sequence_equals_pytorch(random_rvm, graph, runtime):
    exported = ExportedNetwork(graph, runtime, threads=1)
    src = torch.rand(1, 3, 3, *SIZE)
    with torch.no_grad():
        expected = random_rvm.unroll(src)
    torch.testing.assert_close(exported.unroll(src), expected, rtol=0, atol=1e-4)
    assert exported.layers == {"int8": 0, "float32": 78}


@pytest.mark.parametrize("runtime", ["onnxruntime", "openvino"])
@pytest.mark.slow
def test_threads_that_run_a_graph_at_a_time_get_the_mattes_of_one(tmp_path, runtime):
    network = calibrated_network(placement="paper")
    path = export_onnx(network, *SIZE, tmp_path / "net.onnx", ExportOptions(simulate=True))
    src = torch.rand(1, 4, 3, *SIZE)
    alone = ExportedNetwork(path, runtime, threads=1).unroll(src)
    graph = ExportedNetwork(path, runtime, threads=2, streams=2)
    with ThreadPoolExecutor(2) as pool:
        for output in pool.map(graph.unroll, [src, src]):
            torch.testing.assert_close(output, alone, rtol=0, atol=1e-5)


@pytest.mark.slow
def test_signals_are_handled_after_openvino_graphs_were_closed(graph):
    """Close the older of two graphs first, then end a child process, as data loaders do."""
    code = """
import faulthandler, signal, subprocess, sys
from ptq4vm.deploy import ExportedNetwork
faulthandler.enable()  # gives the main thread a stack for signals
signal.signal(signal.SIGCHLD, lambda *_: print("handled"))
graphs = [ExportedNetwork(sys.argv[1], "openvino", threads=1) for _ in range(2)]
del graphs[0]
del graphs[0]
subprocess.run(["true"])
"""
    command = [sys.executable, "-c", code, str(graph)]
    assert subprocess.run(command, capture_output=True, text=True).stdout == "handled\n"


FIRST_USE = """
import openvino, sys, threading
from ptq4vm.matting.runtimes import sessions
sessions._openvino_core(openvino)
sys.setswitchinterval(1e-6)
barrier = threading.Barrier(8)
def read_type():
    barrier.wait()
    openvino.Type.f32.to_dtype()
threads = [threading.Thread(target=read_type) for _ in range(8)]
for thread in threads:
    thread.start()
"""


def test_several_threads_may_be_the_first_to_use_openvino():
    # Without the table of types that _openvino_core has made, most such programs hang.
    subprocess.run([sys.executable, "-c", FIRST_USE], timeout=100, check=True)


def test_frames_and_ratios_of_other_kinds_are_refused(graph, tmp_path):
    exported = ExportedNetwork(graph)
    assert exported.runtime == "onnxruntime", "what it was exported for"
    with pytest.raises(PTQ4VMError, match=r"48x64.* 64x64.*without --size"):
        list(matte(exported, [np.zeros((64, 64, 3), np.uint8)]))
    with pytest.raises(PTQ4VMError, match=r"1 frames.*--batch 2"):
        exported.initial_state(torch.zeros(2, 3, *SIZE))
    with pytest.raises(PTQ4VMError, match=r"ratio 1, .*0\.5"):
        exported.downsample_ratio = 0.5
    exported.downsample_ratio = 1.0
    with pytest.raises(PTQ4VMError, match="already exported"):
        export_onnx(exported, *SIZE, tmp_path / "again.onnx")


def test_a_graph_offers_what_a_network_in_pytorch_does(random_rvm, graph):
    exported = ExportedNetwork(graph, "onnxruntime", threads=1)
    expected_facts = network_facts(random_rvm, *SIZE)._replace(
        runtime="onnxruntime", layers="78 float32", size_mb=graph.stat().st_size / 1e6
    )
    assert network_facts(exported, 1, 1) == expected_facts
    assert choose_downsample_ratio(exported, "auto", 1080, 1920) == exported.fixed_ratio == 1
    assert random_rvm.fixed_ratio is None
    torch.set_num_threads(2)
    with exported.evaluating():
        assert torch.get_num_threads() == 1
    assert torch.get_num_threads() == 2
    exported.to(torch.device("meta"))
    assert exported.runs_on == random_rvm.runs_on == torch.device("cpu")
    module = MattingModule(exported)
    assert not list(module.parameters())
    assert module(torch.rand(1, 2, 3, *SIZE)).pha.shape == (1, 2, 1, *SIZE)


def test_what_is_no_graph_of_ours_is_refused(graph, tmp_path):
    assert is_exported(graph)
    (tmp_path / "text.onnx").write_text("no graph")
    model = onnx.load(graph)
    del model.metadata_props[:]
    onnx.save(model, tmp_path / "other.onnx")
    (tmp_path / "half.onnx").write_bytes(graph.read_bytes()[:1000])
    for name, message in (
        ("text.onnx", "ONNX file"),
        ("other.onnx", "ptq4vm wrote"),
        ("half.onnx", "ONNX file"),
        ("none.onnx", "No such file"),
    ):
        assert not is_exported(tmp_path / name)
        with pytest.raises(PTQ4VMError, match=message):
            ExportedNetwork(tmp_path / name)
    with pytest.raises(PTQ4VMError, match=r"executorch.*'tvm'"):
        ExportedNetwork(graph, "tvm")


def test_a_runtime_that_is_not_installed_is_named_with_its_extra(graph, monkeypatch):
    def no_module(name):
        raise ImportError(name)

    monkeypatch.setattr(importlib, "import_module", no_module)
    with pytest.raises(PTQ4VMError, match=r"openvino .* pip install openvino"):
        ExportedNetwork(graph, "openvino")


def forged(graph, path, rewire=lambda graph: None, left_out="", **changes):
    """Write a copy of the graph with changed metadata or nodes."""
    model = onnx.load(graph)
    description = json.loads(model.metadata_props[0].value) | changes
    description.pop(left_out, None)
    model.metadata_props[0].value = json.dumps(description)
    rewire(model.graph)
    path.write_bytes(model.SerializeToString())
    return path


def run(path):
    """Run a model for one frame."""
    ExportedNetwork(path, "onnxruntime", threads=1).unroll(torch.rand(1, 1, 3, *SIZE))


@pytest.mark.parametrize(("key", "values"), [
    ("network", [None, 3]),
    ("arguments", ["refiner", None]),
    ("downsample_ratio", ["0.5", 0, 2, True, None]),
    ("target", [None, []]),
    ("size", ["48x64", [48], ["48", "64"], [0, 64], [48.0, 64], [48, 65], {}]),
    ("bits", [None, 8]),
    ("placement", [None]),
    ("bit_operations", ["many", -1]),
    ("effective_flops", ["many", -1]),
    ("state_scale", ["0.1", 0, -1]),
    ("layout", [None, {}, {"states": 10**12}, {"states": 4, "batch": 0}, {"states": 4, "x": 1},
                {"states": 4, "mattes": ["alpha"]}, {"states": 4, "mattes": []}]),
    ("format_version", [True, 5, "1"]),
])  # fmt: skip
def test_a_description_of_other_kinds_is_refused_by_its_key(graph, tmp_path, key, values):
    path = tmp_path / "forged.onnx"
    message = "format" if key == "format_version" else key
    for value in values:
        with pytest.raises(PTQ4VMError, match=message):
            run(forged(graph, path, **{key: value}))
    if key not in ("format_version", "state_scale", "effective_flops"):
        with pytest.raises(PTQ4VMError, match=f"nothing for {key}"):
            run(forged(graph, path, left_out=key))


def test_states_of_another_type_are_refused(graph, tmp_path):
    with pytest.raises(PTQ4VMError, match=r"can't run .*forged\.onnx"):
        run(forged(graph, tmp_path / "forged.onnx", state_scale=0.1))


@pytest.mark.parametrize("rewire", [
    lambda graph: graph.input.pop(),
    lambda graph: graph.output.pop(),
    lambda graph: setattr(graph.input[0], "name", "frame"),
    lambda graph: setattr(graph.input[1].type.tensor_type.shape.dim[1], "dim_param", "channels"),
    lambda graph: setattr(graph.output[1].type.tensor_type, "elem_type", 10),
    lambda graph: graph.ClearField("node"),
    lambda graph: setattr(graph.initializer[0], "data_location", onnx.TensorProto.EXTERNAL),
])  # fmt: skip
def test_foreign_nodes_under_our_description_are_refused(graph, tmp_path, rewire):
    path = forged(graph, tmp_path / "forged.onnx", rewire=rewire)
    with pytest.raises(PTQ4VMError, match=r"forged\.onnx"):
        run(path)


def test_outputs_of_other_shapes_are_refused(graph, tmp_path):
    def double_alpha(onnx_graph):
        # Change the shape of alpha and keep its declared shape.
        (last,) = [node for node in onnx_graph.node if "pha" in node.output]
        last.output[:] = ["alpha"]
        double = onnx.helper.make_node("Concat", ["alpha", "alpha"], ["pha"], axis=1)
        onnx_graph.node.append(double)

    path = forged(graph, tmp_path / "forged.onnx", rewire=double_alpha)
    with pytest.raises(PTQ4VMError, match=r"forged\.onnx"):
        run(path)


def test_at_any_size_the_states_are_those_of_the_network_that_is_described(random_rvm, tmp_path):
    graph = export_onnx(random_rvm, *SIZE, tmp_path / "open.onnx", ExportOptions(dynamic_size=True))
    exported = ExportedNetwork(graph, "onnxruntime", threads=1)
    assert exported.size is None
    assert measure_parity(random_rvm, exported, torch.rand(2, 3, 50, 70)).highest < 1e-4
    for name, value in (("weights", "/etc/passwd"), ("report", "x"), ("refiner", "../x")):
        path = forged(graph, tmp_path / "forged.onnx", arguments={name: value})
        with pytest.raises(PTQ4VMError, match=name):
            ExportedNetwork(path, "onnxruntime", threads=1)


LAYER = """
<ir_version: 8, opset_import: ["": 17]>
layer (float[1, %d, h, w] src) => (float[1, %d, h, w] y)
<float one = {1}, uint8 zero = {0}, float step = {512}, uint8 half = {128}, int8 none = {0}>
{
  codes = QuantizeLinear (src, one, zero)
  x = DequantizeLinear (codes, one, zero)
  weight = DequantizeLinear (w, one, none)
  sums = Conv (x, weight)
  rounded = QuantizeLinear (sums, step, half)
  y = DequantizeLinear (rounded, step, half)
}
"""


def on_a_cpu_with(monkeypatch, *features):
    monkeypatch.setattr(cpu, "cpu_features", lambda: {*features})


def write_layer(path, codes):
    """Write a convolution with these weight codes (O, I, k, k), and one output step of 512."""
    model = onnx.parser.parse_model(LAYER % (codes.shape[1], len(codes)))
    model.graph.initializer.append(onnx.numpy_helper.from_array(codes, "w"))
    onnx.save(model, path)


def codes_of_pairs(channels, kernel):
    """Return weights in which each output has two codes of 127, or of -127, at every two inputs."""
    inputs = channels * kernel * kernel
    first, second = np.triu_indices(inputs, 1)
    pairs = np.arange(len(first))
    codes = np.zeros((len(pairs), inputs), np.int8)
    codes[pairs, first] = 127
    codes[pairs, second] = 127
    return np.concatenate([codes, -codes]).reshape(-1, channels, kernel, kernel)


def assert_exact_sums(session, codes):
    """Run the layer of these codes on white frames, and compare its sums with those of numpy."""
    white = np.full((1, codes.shape[1], 8, 8), 255, np.float32)
    (output,) = session.run({"src": white})
    sums = 255 * codes.sum((1, 2, 3), dtype=int)
    rounded = 512 * np.clip(np.round(sums / 512), -128, 127)
    np.testing.assert_array_equal(output[0, :, 3, 3], rounded)


@pytest.mark.parametrize("runtime", ["onnxruntime", "openvino"])
@pytest.mark.parametrize(("channels", "kernel"), [(3, 3), (4, 3), (17, 1)])
def test_sums_of_codes_that_fit_are_exact(tmp_path, runtime, channels, kernel):
    codes = fit_pairs(torch.from_numpy(codes_of_pairs(channels, kernel)).float())
    assert largest_pair(codes).amax() == 128
    write_layer(tmp_path / "layer.onnx", codes.numpy().astype(np.int8))
    session = open_session(tmp_path / "layer.onnx", runtime, threads=1)
    assert session.count_layers() == {"int8": 1, "float32": 0}
    assert_exact_sums(session, codes.numpy())


@pytest.mark.parametrize("runtime", ["onnxruntime", "openvino"])
def test_sums_of_any_codes_are_exact_where_that_is_asked_for(tmp_path, runtime):
    codes = codes_of_pairs(4, 1)
    write_layer(tmp_path / "layer.onnx", codes)
    session = open_session(tmp_path / "layer.onnx", runtime, threads=1, exact_sums=True)
    assert_exact_sums(session, codes)


@pytest.mark.parametrize(("features", "instructions", "saturates"), [
    (["avx2"], "AVX2", True), (["avx2", "avx512_vnni"], "VNNI", False),
    (["avx2", "avx_vnni"], "VNNI", False), (["neon", "dot"], "", False),
    (["sse2"], "SSE", True),
])  # fmt: skip
def test_graphs_that_may_saturate(tmp_path, monkeypatch, features, instructions, saturates):
    on_a_cpu_with(monkeypatch, *features)
    assert cpu.integer_instructions() == instructions
    path = tmp_path / "layer.onnx"
    write_layer(path, np.array([64, 64], np.int8).reshape(1, 2, 1, 1))
    assert not IntegerFaults(path.read_bytes()).saturating_weights()
    write_layer(path, np.array([-64, -65], np.int8).reshape(1, 2, 1, 1))
    assert IntegerFaults(path.read_bytes()).saturating_weights() == ["w"]
    assert cpu.adds_in_16_bits() == saturates


@pytest.mark.parametrize(("weight_range", "kernels"), [
    ("safe", "int8 (AVX2)"), ("full", "float32"),
])  # fmt: skip
def test_an_exported_network_names_its_kernels(tmp_path, monkeypatch, weight_range, kernels):
    on_a_cpu_with(monkeypatch, "avx2")
    qconfig = QConfig(range_method="minmax", weight_range=weight_range)
    network = calibrated(PerFrame(), qconfig, SIZE)
    assert graph_of(network, tmp_path, size=SIZE).facts.layers == f"1 {kernels}"
