"""The model of a GAC fit is its start if GAC made it worse."""

import csv
import json
import shutil
from pathlib import Path

import cv2
import lightning.pytorch as L
import numpy as np
import pytest
import tiny
from jobs import execute, flags, make_data

from ptq4vm import load_model
from ptq4vm.data import Auto
from ptq4vm.errors import ModelError
from ptq4vm.model_files import find_checkpoint
from ptq4vm.models import weights_checksum
from ptq4vm.phases import GACModule
from ptq4vm.pipeline.report.summary import summary_lines
from ptq4vm.results.run_folder import read_run

pytestmark = [pytest.mark.filterwarnings("ignore::UserWarning")]
SIZES = {"num_sequences": 4, "height": 32, "width": 48, "eval_clips": 6, "eval_frames": 2}
DATA = flags("data.", root="data", cache_dir="cache", steps_per_epoch=2, **SIZES)
BIQ = "fit --config fit/biq_w8a8.yaml --model.network tiny --model.weights tiny.pth"
GAC = "fit --config fit/gac_ofa_w4a4.yaml --model.lr 1 --trainer.max_epochs 1"
START = "runs/biq_w8a8/lightning_logs/version_0/quantized.safetensors"
FIT = "lightning_logs/version_0"


@pytest.fixture(scope="module")
def fits(tmp_path_factory):
    folder = tmp_path_factory.mktemp("worse")
    tiny.save_weights(folder / "tiny.pth")
    generator = np.random.default_rng(0)
    for name in ["people/a", "people/b", *(f"held_out/{letter}" for letter in "cdefgh")]:
        (folder / "data" / name).mkdir(parents=True)
        picture = cv2.resize(generator.integers(0, 256, (3, 4, 3), np.uint8), (64, 48))
        for frame in range(3):
            cv2.imwrite(str(folder / f"data/{name}/{frame:04d}.png"), np.roll(picture, frame, 1))
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        assert execute(BIQ, *DATA) == 0
        assert execute(GAC, *DATA, f"--model.checkpoint={START}", "--config=logger/csv.yaml") == 0
    return folder


@pytest.fixture
def moved(fits, tmp_path):
    return Path(shutil.copytree(fits / "runs/gac_ofa_w4a4", tmp_path / "moved"))


def checksum(model):
    return weights_checksum(load_model(model))


def edit_record(folder, **facts):
    path = folder / FIT / "run.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | facts))


def test_the_one_model_file_holds_the_start_and_the_record_both_scores(fits, moved):
    (model,) = moved.rglob("*.safetensors")
    assert model.read_bytes() == (fits / START).read_bytes()
    run = read_run(moved / FIT)
    _, start, last = run.rows
    assert run.record["made"]["phase"] == "gac"
    assert run.final == {"W8A8": start}
    assert start.fidelity == read_run((fits / START).parent).rows[-1].fidelity
    assert last.fidelity.mad > 2 * start.fidelity.mad
    assert start.cost.size_mb == model.stat().st_size / 1e6


def test_the_logger_gets_poor_light_and_the_times_of_the_record(fits, moved):
    with (fits / "runs/csv/version_0/metrics.csv").open() as file:
        logged = {key: float(x) for row in csv.DictReader(file) for key, x in row.items() if x}
    assert logged["last/poor_light_noise_ratio"] > 2 * logged["start/poor_light_noise_ratio"]
    assert logged["change/poor_light/mean"] > 1
    assert "in poor light" in "".join(summary_lines(read_run(moved / FIT)))
    assert logged["result/poor_light_noise_ratio"] == logged["start/poor_light_noise_ratio"]
    seconds = read_run(moved / FIT).record["seconds"]
    assert seconds == {part: logged[f"seconds/{part}"] for part in seconds}
    assert all(seconds[part] > 0 for part in ("start", "clips", "steps", "validation", "scoring"))


def test_compare_shows_what_gac_did_and_the_report_what_the_file_holds(moved, capsys):
    _, start, last = read_run(moved / FIT).rows
    assert execute("compare", moved, "--csv", moved / "table.csv") == 0
    said = capsys.readouterr().out
    assert f"{100 * (last.noise_ratio / start.noise_ratio - 1):+.0f}" in said
    assert "holds the start" in said
    with (moved / "table.csv").open() as file:
        assert [float(row["mad_to_float"]) for row in csv.DictReader(file)] == [
            0,
            last.fidelity.mad,
        ]
    assert execute("report", moved) == 0
    assert "no frames" not in capsys.readouterr().out
    page = (moved / FIT / "report.html").read_text()
    assert "the model is the start of this fit" in page
    assert f"{start.noise_ratio:.2f} times camera noise" in page


@pytest.mark.parametrize("keep_better_start", [True, False])
def test_a_script_gets_the_start_even_on_one_clip(fits, tmp_path, capsys, keep_better_start):
    data = make_data(fits / "cache", root=fits / "data", source=Auto(), steps_per_epoch=2)
    gac = GACModule(fits / START, lr=1.0, keep_better_start=keep_better_start)
    L.Trainer(accelerator="cpu", max_epochs=1, default_root_dir=tmp_path).fit(gac, data)
    assert (checksum(gac.output) == checksum(fits / START)) == keep_better_start
    assert ("the model is the start" in capsys.readouterr().out) == keep_better_start
    assert weights_checksum(gac.network) == checksum(gac.output) == checksum(tmp_path)


def test_a_folder_of_an_old_fit_gives_its_better_start(fits, moved):
    copy = Path(shutil.copy(fits / START, moved / FIT / "start.safetensors"))
    edit_record(moved, kept_start=False, better_start=str(fits / START))
    with pytest.warns(UserWarning, match="worse"):
        assert find_checkpoint(moved) == GACModule(moved).checkpoint == copy
    copy = copy.rename(moved.with_name("later.safetensors"))
    assert find_checkpoint(moved) == fits / START
    for start in (copy, moved / "gone.safetensors"):
        edit_record(moved, better_start=str(start))
        with pytest.raises(ModelError, match=start.name):
            find_checkpoint(moved)
