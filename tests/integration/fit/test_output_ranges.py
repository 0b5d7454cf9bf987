"""A fit stores its target and the ranges with which its model exports for every CPU runtime."""

from pathlib import Path

import lightning.pytorch as L
import pytest
import tiny
import torch
from forked import Forked
from jobs import make_data

from ptq4vm import BlockReconstructionModule, GACModule, export, load_model
from ptq4vm.calibration.output_ranges import measure_outputs
from ptq4vm.deploy import ExportedNetwork, ExportOptions
from ptq4vm.models import weights_checksum

pytestmark = [
    pytest.mark.filterwarnings("ignore::UserWarning"),
    pytest.mark.usefixtures("_coarse_ranges"),
]
CPU = {"accelerator": "cpu", "enable_progress_bar": False, "limit_val_batches": 0}


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tiny.save_weights(Path("tiny.pth"))


def fit_biq(data, target="auto", **trainer):
    phase = BlockReconstructionModule("tiny", "tiny.pth", target=target)
    L.Trainer(**CPU, **trainer).fit(phase, data)
    return phase


def stored_forms(phase):
    """Return a fitted network as it is in memory, in its model file and in its checkpoint."""
    checkpoint = phase.output.parent / "checkpoints" / "last.ckpt"
    return [phase.network, load_model(phase.output), load_model(checkpoint)]


def test_biq_and_gac_give_models_for_onnx_runtime(cache):
    data = make_data(cache, steps_per_epoch=2)
    biq = fit_biq(data)
    gac = GACModule(biq)
    L.Trainer(**CPU, max_epochs=1).fit(gac, data)
    assert list(biq.network.output_ranges) == ["encoder.0", "gate.0", "candidate.0", "head"]
    for network in (*stored_forms(biq), *stored_forms(gac)):
        assert network.target == "openvino"
        assert network.output_ranges == biq.network.output_ranges
    exported = export(load_model(gac.output), 32, 48, "a.onnx", ExportOptions("onnxruntime"))
    assert ExportedNetwork(exported.path).layers == {"int8": 2, "float32": 2}


def test_the_cpu_runtimes_get_one_calibration(cache):
    checksums = set()
    for target in ("openvino", "onnxruntime", "litert"):
        network = load_model(fit_biq(make_data(cache, steps_per_epoch=2), target).output)
        assert network.target == target
        checksums.add(weights_checksum(network))
    assert len(checksums) == 1


def fit_in_two_processes(cache):
    torch.cuda._is_in_bad_fork = lambda: False  # this process is a fork, and a notebook is none
    phase = fit_biq(make_data(cache, steps_per_epoch=2), devices=2, strategy="ddp_notebook")
    data = make_data(cache, steps_per_epoch=2)
    fit_biq(data)  # which builds the clips in this process
    clips = [clip.src for clip in data.calibration_set]
    expected = measure_outputs(load_model(phase.output), clips)
    for network in stored_forms(phase):
        torch.testing.assert_close(network.output_ranges, expected, rtol=0.02, atol=0.02)


def test_the_ranges_of_two_processes_cover_all_clips(cache, tmp_path):
    process = Forked(fit_in_two_processes, cache, folder=tmp_path)
    _, errors = process.communicate()
    assert process.returncode == 0, errors
