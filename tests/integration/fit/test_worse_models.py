"""A folder gives GAC's start if GAC made the model worse."""

import json
import shutil
from pathlib import Path

import cv2
import numpy as np
import pytest
import tiny
from jobs import execute, flags, make_data, quantize

from ptq4vm import load_model
from ptq4vm.data import Auto
from ptq4vm.errors import ModelError
from ptq4vm.model_files import find_checkpoint, find_fitted
from ptq4vm.models import weights_checksum
from ptq4vm.phases import GACModule
from ptq4vm.pipeline import Method
from ptq4vm.reporting import read_run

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
        assert execute(GAC, *DATA, f"--model.checkpoint={START}") == 0
    return folder


@pytest.fixture
def moved(fits, tmp_path):
    return Path(shutil.copytree(fits / "runs/gac_ofa_w4a4", tmp_path / "moved"))


def checksum(model):
    return weights_checksum(load_model(model))


def edit_record(folder, **facts):
    path = folder / FIT / "run.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | facts))


def test_a_moved_folder_gives_its_start_although_the_original_is_gone(fits, moved):
    edit_record(moved, better_start=str(moved / "gone.safetensors"))
    with pytest.warns(UserWarning, match="worse"):
        assert checksum(moved) == checksum(fits / START)
    own = moved / FIT / "quantized.safetensors"
    assert checksum(own) != checksum(fits / START)
    assert find_fitted(moved) == own
    assert GACModule(moved).checkpoint.read_bytes() == (fits / START).read_bytes()
    assert GACModule(own).checkpoint == own


def test_a_folder_without_a_copy_needs_its_unchanged_start(fits, moved):
    copy = (moved / FIT / "start.safetensors").rename(moved.with_name("later.safetensors"))
    assert find_checkpoint(moved) == fits / START
    for start in (copy, moved / "gone.safetensors"):
        edit_record(moved, better_start=str(start))
        with pytest.raises(ModelError, match=start.name):
            find_checkpoint(moved)


def test_evaluate_scores_the_fit_itself(fits, moved):
    scores = []
    for model in (moved, moved / FIT / "quantized.safetensors"):
        out = moved.with_name(f"{len(scores)}.json")
        assert execute("evaluate", model, "--data", fits / "data/held_out/c", "--json", out) == 0
        scores.append(out.read_text())
    assert all(checksum(moved / FIT / "quantized.safetensors") in text for text in scores)


@pytest.mark.usefixtures("_no_report", "_coarse_ranges")
@pytest.mark.parametrize(("clips", "is_given"), [(6, False), (1, True)])
def test_a_run_ends_with_the_start_of_a_worse_row(fits, tmp_path, clips, is_given):
    first = Method("First", checkpoint=fits / START) if is_given else Method("First")
    rows = {"first": first, "gac": Method("GAC", start="first")}
    gac = {"lr": 1.0, "truth_weight": 0.0, "teacher_weight": 1.0}
    sizes = SIZES | {"eval_clips": clips}
    data = make_data(fits / "cache", root=fits / "data", source=Auto(), **sizes)
    settings = {"qconfig": load_model(fits / START).qconfig, "block_steps": 1, "gac_epochs": 1}
    weights = str(fits / "tiny.pth")
    result = quantize(data, tmp_path, "tiny", weights, rows=rows, gac=gac, **settings)
    _, start, worse = result.rows
    assert worse.fidelity.mad > 2 * start.fidelity.mad
    assert checksum(tmp_path) == checksum(tmp_path / "w8a8/first.safetensors")
    assert checksum(tmp_path) != checksum(tmp_path / "w8a8/gac.safetensors")
    assert read_run(tmp_path).final["W8A8"].name == "First"
    assert "GAC made it worse" in str(result)
