"""Tests of `ptq4vm benchmark`."""

import json
from pathlib import Path

import pytest
import torch
from jobs import execute
from pretend_device import pretend_gpus
from safetensors.torch import save_file
from tiny import TinyMatting

from ptq4vm.deploy import ExportOptions, export_onnx, measure_speed
from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting.runtimes.cpu import has_bfloat16
from ptq4vm.models import create_model, register_model, registry
from ptq4vm.models.rvm import rvm_mobilenetv3
from ptq4vm.pipeline.report.tables import speed_cells
from ptq4vm.results.rows import read_speeds

pytestmark = pytest.mark.usefixtures("official_weights")


@pytest.fixture(scope="module")
def graph(tmp_path_factory):
    path = tmp_path_factory.mktemp("graph") / "float.onnx"
    return export_onnx(create_model("rvm_mobilenetv3"), 64, 96, path)


def test_a_process_imports_nothing_from_the_current_directory(graph, tmp_path, monkeypatch):
    for name in ("multiprocessing", "pickle", "random", "struct", "torch"):
        text = "raise SystemExit('imported from the current directory')"
        (tmp_path / f"{name}.py").write_text(text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", ".")
    (speed,) = measure_speed([f"{graph}@onnxruntime"], 64, 96, rounds=1, threads=1)
    assert speed.layers == "78 float32"


@pytest.mark.usefixtures("_forked_benchmarks")
@pytest.mark.skipif(not has_bfloat16(), reason="needs a CPU with bfloat16")
def test_a_float_model_is_also_timed_at_the_default_precision_of_openvino(graph, tmp_path):
    line = f"benchmark {graph} {graph}@onnxruntime --size 64x96 --rounds 2 --threads 1"
    assert execute(line, "--json", tmp_path / "speed.json") == 0
    speeds = read_speeds(tmp_path / "speed.json")
    assert [speed.precision for speed in speeds] == ["float32", "float32", "bfloat16"]
    _, cells = speed_cells(speeds)
    fastest = max(speeds[0].fps, speeds[2].fps)
    assert float(cells[1][7]) == pytest.approx(speeds[1].fps / fastest, rel=0.05)


@pytest.mark.usefixtures("_forked_benchmarks")
def test_networks_stand_side_by_side(graph, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("ptq4vm.deploy.benchmark.has_bfloat16", lambda: False)
    models = ["rvm_mobilenetv3@pytorch", str(graph), f"{graph}@onnxruntime"]
    line = f"--size 64x96 --rounds 3 --threads 1 --json {tmp_path}/speed.json"
    assert execute(f"benchmark {' '.join(models)} {line}") == 0
    assert "median" in capsys.readouterr().out
    rows = json.loads((tmp_path / "speed.json").read_text())["rows"]
    assert [row["model"] for row in rows] == [Path(model).name for model in models]
    assert [row["runtime"] for row in rows] == ["torch", "openvino", "onnxruntime"]
    assert [row["layers"] for row in rows] == ["", "78 float32", "78 float32"]
    for row in rows:
        assert 0 < row["median_ms"] <= row["p90_ms"]
        assert row["fps"] == pytest.approx(1e3 / row["median_ms"])
        assert 1 < row["memory_mb"] < 2000
    _, cells = speed_cells(read_speeds(tmp_path / "speed.json"))
    for row, row_cells in zip(rows, cells, strict=True):
        assert float(row_cells[7]) == pytest.approx(row["fps"] / rows[0]["fps"], rel=0.05)
    assert rows[1]["size_mb"] == pytest.approx(Path(graph).stat().st_size / 1e6)


@pytest.mark.stress
def test_networks_of_the_caller_are_measured(tmp_path):
    network = TinyMatting()
    save_file(network.state_dict(), tmp_path / "tiny.safetensors")
    threads = torch.get_num_threads()
    try:
        models = ["tiny", str(tmp_path / "tiny.safetensors"), "tiny@pytorch"]
        speeds = measure_speed(models, 64, 96, rounds=2, threads=2, network="tiny")
    finally:
        torch.set_num_threads(threads)
    assert [speed.runtime for speed in speeds] == ["openvino", "openvino", "torch"]
    assert all(speed.median_ms > 0 for speed in speeds)


@pytest.fixture
def _only_rvm(monkeypatch):
    monkeypatch.setattr(registry, "_FACTORIES", {"rvm_mobilenetv3": rvm_mobilenetv3})


@pytest.mark.usefixtures("_only_rvm")
def test_the_memory_of_a_built_in_network_is_that_of_a_fresh_process():
    (speed,) = measure_speed(["rvm_mobilenetv3@pytorch"], 64, 96, rounds=1, threads=1)
    assert speed.memory_mb > speed.size_mb


@pytest.mark.usefixtures("_only_rvm")
def test_a_built_in_network_is_measured_under_the_callers_name():
    register_model("mine")(rvm_mobilenetv3)
    (speed,) = measure_speed(["mine@pytorch"], 64, 96, rounds=1, threads=1)
    assert speed.runtime == "torch"


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_a_network_of_the_caller_is_timed_in_a_thread(device):
    with pretend_gpus():
        (speed,) = measure_speed(["tiny@pytorch"], 32, 48, rounds=1, threads=1, device=device)
    assert speed.median_ms > 0


@pytest.mark.usefixtures("_forked_benchmarks")
def test_graphs_of_the_callers_networks_are_measured_at_any_size(tmp_path):
    options = ExportOptions(dynamic_size=True)
    graph = export_onnx(TinyMatting().eval(), 64, 96, tmp_path / "tiny.onnx", options)
    (speed,) = measure_speed([str(graph)], 48, 80, rounds=1, threads=1)
    assert speed.layers == "4 float32"


@pytest.mark.parametrize(
    ("model", "rounds", "message"), [("nothing", 1, "'nothing'"), ("tiny", 0, "at least one round")]
)
def test_mistakes_are_told_before_any_process_is_started(
    model, rounds, message, graph, monkeypatch
):
    monkeypatch.setattr("ptq4vm.deploy.benchmark._worker", None)  # not called
    with pytest.raises(PTQ4VMError, match=message):
        measure_speed([str(graph), model], 64, 96, rounds=rounds, threads=1)


@pytest.mark.usefixtures("_forked_benchmarks")
def test_a_graph_of_another_size_is_told(graph):
    with pytest.raises(PTQ4VMError, match="frames of 64x96"):
        measure_speed([str(graph)], 96, 64, rounds=1, threads=1)
