"""Tests of two processes on one CPU against a single process."""

import json

import forked
import pytest
import shared_job
import tiny
import torch
from forked import Forked, ranks
from jobs import JOB, SMALL, flags, make_data, quantize, skip_report
from jobs import program_without_report as program

from ptq4vm.calibration import make_teacher
from ptq4vm.graph import load_model
from ptq4vm.pipeline import Method
from ptq4vm.pipeline.run import export as delivery
from ptq4vm.pipeline.run.steps import Run
from ptq4vm.quantizers import QConfig

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    path = tmp_path_factory.mktemp("shared")
    tiny.save_weights(path / "tiny.safetensors")
    return path


@pytest.fixture(scope="module")
def shared(folder):
    both = Forked(ranks, 2, shared_job.main, folder, 2, folder=folder)
    _, errors = both.communicate()
    assert both.returncode == 0, errors
    shared_job.main(folder, 1)
    return folder


@pytest.mark.parametrize("phase", ["BlockReconstructionModule", "GACModule"])
def test_processes_end_bit_identical(shared, phase):
    first = torch.load(shared / f"{phase}-end-0of2.pt")
    second = torch.load(shared / f"{phase}-end-1of2.pt")
    assert len(first) > 10
    assert all(torch.equal(first[name], second[name]) for name in first)


@pytest.mark.parametrize("phase", ["BlockReconstructionModule", "GACModule"])
def test_two_processes_learn_what_one_learns_from_twice_the_batch(shared, phase):
    one_process = torch.load(shared / f"{phase}-early-0of1.pt")
    two_processes = torch.load(shared / f"{phase}-early-0of2.pt")
    torch.testing.assert_close(two_processes, one_process, rtol=1e-4, atol=1e-4)


def test_a_process_without_clips_neither_hangs_nor_counts(shared):
    """Evaluate one clip on two processes."""
    one_process = json.loads((shared / "metrics1.json").read_text())
    two_processes = json.loads((shared / "metrics2.json").read_text())
    assert two_processes.keys() == one_process.keys()
    assert two_processes["test/mad"] == pytest.approx(one_process["test/mad"], rel=1e-2)


def test_a_process_that_fails_ends_the_run_with_its_error(shared):
    both = Forked(ranks, 2, shared_job.main, shared, 2, True, folder=shared)
    _, errors = both.communicate()
    assert both.returncode != 0
    assert "the second process fails" in errors


@pytest.mark.stress
def test_quantize_with_uneven_shares(folder):
    """Run five sequences and three clips on two processes; compare the scores with one process."""
    sizes = {**SMALL, "num_sequences": 5, "eval_clips": 3, "eval_frames": 5}
    job = {"network": "tiny", "weights": folder / "tiny.safetensors", "output": "run",
           "block_steps": 2, "gac_epochs": 1, "bits": "[W4A8]", "trainer.accelerator": "cpu",
           "rows": '{"biq": {"title": "BIQ"}, "gac": {"title": "GAC", "start": "biq"}}',
           "trainer.devices": 2, "data.cache_dir": folder / "cache"}  # fmt: skip
    args = flags(**job) + flags("data.", **sizes, source="Builtin")
    both = Forked(ranks, 2, program, tiny.__file__, "quantize", *args, folder=folder)
    output, errors = both.communicate()
    assert both.returncode == 0, errors
    assert output.count("--alpha alpha.mp4") == 1
    table = json.loads((folder / "run" / "metrics.json").read_text())
    rows = table["rows"]
    assert len(rows) == 3
    assert len(json.loads((folder / "run" / "float.frames.json").read_text())) == 3

    data = make_data(folder / "cache", **sizes)
    run = Run(folder / "alone", data, {"accelerator": "cpu"}, "float")
    teacher = load_model(folder / "tiny.safetensors", "tiny")
    run.folder.mkdir()
    run.prepare(teacher)
    noise = run.score_noise(teacher)
    assert table["meta"]["noise"]["fidelity"] == pytest.approx(noise.fidelity._asdict(), rel=1e-5)
    quantized = load_model(folder / "run")
    for row, network, plan in ((rows[0], teacher, None), (rows[-1], quantized, QConfig())):
        expected = run.score(folder / "alone" / f"{row['name']}.json", "alone", network, plan)
        assert row["metrics"] == pytest.approx(expected.metrics, rel=1e-5)


def quantize_twice(folder):
    """Run two jobs in turn, as a script does that compares them."""
    skip_report()
    weights, trainer = folder / "tiny.safetensors", {"accelerator": "cpu", "devices": 2}
    settings = {"bits": ["W8A8"], "block_steps": 1, "rows": {"biq": Method("BIQ")}}
    for name in ("first", "second"):
        data = make_data(folder / "cache")
        quantize(data, folder / name, "tiny", weights, trainer, **settings)


@pytest.mark.stress
def test_a_script_goes_on_with_another_job(folder):
    both = Forked(ranks, 2, quantize_twice, folder, folder=folder)
    _, errors = both.communicate(timeout=60)
    assert both.returncode == 0, errors
    first = folder / "first" / "w8a8" / "quantized.safetensors"
    second = folder / "second" / "w8a8" / "quantized.safetensors"
    assert first.read_bytes() == second.read_bytes()


def without_speed(*args):
    """Run a command that measures no speed and writes no report."""
    delivery.measure_speed = lambda *_, **__: []
    JOB.write_report = lambda *_: None
    return forked.program(*args)


def test_two_processes_share_block_reconstruction_and_then_export(folder, tmp_path):
    job = {"network": "tiny", "weights": folder / "tiny.safetensors", "output": "exported",
           "recipe": "w8a8", "block_steps": 1, "size": "32x48", "tolerance": 0.01,
           "trainer.accelerator": "cpu", "trainer.devices": 2,
           "data.cache_dir": folder / "cache"}  # fmt: skip
    without_data = Forked(without_speed, tiny.__file__, "quantize", *flags(**job), folder=tmp_path)
    _, errors = without_data.communicate()
    assert errors.count("Found no clips") == 1

    args = flags(**job, **{"data.source": "Builtin"}) + flags("data.", **SMALL)
    with_data = Forked(without_speed, tiny.__file__, "quantize", *args, folder=folder)
    output, errors = with_data.communicate()
    assert with_data.returncode == 0, errors
    assert output.count("--alpha alpha.mp4") == 1
    assert json.loads((folder / "exported" / "run.json").read_text())["trainer"]["devices"] == "2"
    assert (folder / "exported" / "w8a8" / "model.onnx").is_file()


def test_chunks_of_a_clip_stay_together(monkeypatch, folder):
    data = make_data(folder, eval_chunk=2, eval_frames=5, eval_clips=3)
    data.attach(make_teacher(tiny.TinyMatting().eval(), "tiny"))
    chunks_by_rank = []
    for rank in range(2):
        monkeypatch.setattr("ptq4vm.utils.distributed.world_size", lambda: 2)
        monkeypatch.setattr("ptq4vm.utils.distributed.rank", lambda rank=rank: rank)
        chunks_by_rank.append([(clip.name, int(clip.start)) for clip in data.test_dataloader()])
    first, second = chunks_by_rank
    assert [start for _, start in first] == [0, 2, 4, 0, 2, 4]
    assert [start for _, start in second] == [0, 2, 4]
    assert len({name for name, _ in first + second}) == 3
