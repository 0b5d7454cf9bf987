"""Tests of two processes on one CPU against a single process."""

import csv
import json

import forked
import pytest
import shared_job
import tiny
import torch
from forked import Forked, ranks
from jobs import SMALL, execute, flags, make_data, quantize, skip_report, write_recipe
from jobs import program_without_report as program
from safetensors.torch import load_file

from ptq4vm.calibration import make_teacher
from ptq4vm.pipeline import release_job, timing
from ptq4vm.results.run_index import read_finished_run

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


def arguments(folder, **sizes):
    """Return the words of `quantize` in two processes."""
    words = f"quantize tiny --model.weights {folder}/tiny.safetensors --data builtin".split()
    words += flags("trainer.", accelerator="cpu", devices=2)
    return words + flags("data.", **SMALL | sizes, steps_per_epoch=2, cache_dir=folder / "cache")


def test_quantize_with_two_rows_and_uneven_shards_and_again(folder, tmp_path):
    """Run five sequences and three clips on two processes; compare the scores with one process."""
    sizes = {"num_sequences": 5, "eval_clips": 3, "eval_frames": 5}
    recipe = write_recipe(tmp_path / "two.yaml")

    def run(*more, status=0):
        words = [*arguments(folder, **sizes), f"--recipe={recipe}", *more]
        both = Forked(ranks, 2, program, tiny.__file__, *words, folder=tmp_path)
        output, errors = both.communicate()
        assert both.returncode == status, errors
        assert "Traceback" not in errors
        return " ".join((output + errors).split())

    run()
    fits = read_finished_run(tmp_path / "runs/two").fits
    assert [fit.settings["fit"]["processes"] for fit in fits.values()] == [2, 2]
    gac = fits["W8A8", "gac"]
    alone = flags("trainer.", devices=1, default_root_dir=tmp_path / "alone", logger="CSVLogger")
    alone.append(f"--trainer.logger.save_dir={tmp_path}/alone")
    assert execute("test --config", gac.folder / "config.yaml", *alone) == 0
    (table,) = tmp_path.glob("alone/*/*/metrics.csv")
    (scores,) = csv.DictReader(table.read_text().splitlines())
    assert gac.final["W8A8"].metrics["mad"] == pytest.approx(float(scores["test/mad"]), rel=1e-5)

    assert run().count("was finished before") == 2
    other = "--model.scale_lr=0.02"
    assert "scale_lr: 0.001 there" in run(other, "--output=runs/two", status=2)
    run(other)
    assert sorted(path.name for path in (tmp_path / "runs").iterdir()) == ["two", "two_2"]


def quantize_twice(folder):
    """Run two jobs in turn, as a script does that compares them."""
    skip_report()
    for name in ("first", "second"):
        data, weights = make_data(folder / "cache"), folder / "tiny.safetensors"
        quantize(data, folder / name, "tiny", weights, options={"trainer.devices": 2})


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
    timing.measure_speed = lambda *_, **__: []
    release_job.write_report = lambda *_: None
    return forked.program(*args)


def test_quantize_starts_a_second_process_and_then_exports(folder, tmp_path):
    words = [*arguments(folder), "--size=32x48", "--output=run"]
    (tmp_path / "empty").mkdir()
    without_data = Forked(without_speed, tiny.__file__, *words, "--data=empty", folder=tmp_path)
    _, errors = without_data.communicate()
    assert errors.count("Found no clips") == 1

    with_data = Forked(without_speed, tiny.__file__, *words, folder=tmp_path)
    _, errors = with_data.communicate()
    assert with_data.returncode == 0, errors
    (fit,) = read_finished_run(tmp_path / "run").fits.values()
    assert fit.settings["fit"]["processes"] == 2
    assert (tmp_path / "run/w8a8/model.onnx").is_file()


def test_two_processes_end_the_search_with_the_first_bits_that_pass(folder, tmp_path):
    words = [*arguments(folder), "--bits=[W8A8,W4A8]", "--max_difference=1e6", "--output=run"]
    job = Forked(without_speed, tiny.__file__, *words, folder=tmp_path)
    _, errors = job.communicate()
    assert job.returncode == 0, errors
    assert read_finished_run(tmp_path / "run").bits == ["W4A8"]


def test_launched_processes_take_the_seed_of_each_row(folder, tmp_path):
    row = {"config": "fit/biq_w8a8.yaml"}
    rows = {"seeded": {**row, "options": {"seed_everything": 3}}, "plain": row}
    words = [*arguments(folder), "--export=false"]
    for name, chosen in (("both", rows), ("alone", {"plain": row})):
        recipe = write_recipe(tmp_path / f"{name}.yaml", chosen)
        job = Forked(without_speed, tiny.__file__, *words, f"--recipe={recipe}", folder=tmp_path)
        _, errors = job.communicate()
        assert job.returncode == 0, errors
    both, alone = (load_file(path) for path in tmp_path.glob("runs/*/w8a8/quantized.safetensors"))
    torch.testing.assert_close(both, alone, rtol=0, atol=0)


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
