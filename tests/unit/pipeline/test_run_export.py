"""Tests of what a run measures of its exported models."""

import pytest
import tiny
import torch
from pretend_device import pretend_gpus

from ptq4vm.pipeline.export import _files_in_runtime, export_and_benchmark, time_on_gpu


def test_only_models_for_the_chosen_runtime_are_timed(tmp_path):
    files = [tmp_path / bits / "model.onnx" for bits in ("w32a32", "w8a8")]
    assert _files_in_runtime(files, None, (64, 96)) == files
    assert _files_in_runtime(files, "onnxruntime", (64, 96)) == files
    assert _files_in_runtime(files, "tensorrt", (64, 96)) == []
    assert _files_in_runtime(files, "executorch", (64, 96)) == []
    programs = [file.with_name("executorch_64x96.pte") for file in files]
    for program in programs:
        program.parent.mkdir()
        program.touch()
    assert _files_in_runtime(files, "executorch", (64, 96)) == programs


def test_the_float_model_is_timed_on_the_gpu(tmp_path):
    torch.manual_seed(0)
    model = tiny.TinyMatting().eval()
    assert time_on_gpu(model, tmp_path / "gpu" / "float", (64, 96)) == []
    with pretend_gpus():
        (speed,) = time_on_gpu(model, tmp_path / "gpu" / "float", (64, 96))
    assert speed.runtime == "pytorch on Pretended GPU"
    assert 0 < speed.median_ms <= speed.p90_ms
    assert model.runs_on.type == "cpu"


def test_speed_is_measured_only_on_a_gpu_that_pytorch_can_use(tmp_path):
    model = tiny.TinyMatting().eval()
    with pretend_gpus(1, old=[0]):
        assert time_on_gpu(model, tmp_path / "float", (32, 48)) == []


@pytest.mark.slow
def test_files_for_litert_are_written_and_timed_without_a_size(tmp_path):
    pytest.importorskip("ai_edge_litert")
    model = tiny.TinyMatting().eval()
    export_and_benchmark(tmp_path, {}, model, "litert", (32, 48), lambda *_: None)
    assert (tmp_path / "w32a32" / "litert_32x48.tflite").is_file()
    assert '"runtime": "litert"' in (tmp_path / "speed.json").read_text()
