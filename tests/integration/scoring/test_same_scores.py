"""Fits, `validate`, `test`, `quantize` and `evaluate` give one model the same scores."""

import csv
import random
from pathlib import Path

import pytest
import torch
from jobs import execute, flags
from layouts import alpha, picture, to_unit, write, write_video
from scored_data import (
    FIT,
    FLOAT,
    SMALL,
    evaluated,
    results_of,
    write_test_set,
    write_training_data,
)

from ptq4vm.models import create_model

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
SIZES = [(32, 48), (24, 640), (16, 1040), (560, 16)]


def write_portraits(folder, sizes):
    for number, size in enumerate(sizes):
        write(Path(folder, "image", f"{number}.png"), picture(number, *size))
        write(Path(folder, "matte", f"{number}.png"), alpha(0, *size))


def write_videos(folder, sizes):
    for number in range(len(sizes)):
        write_video(Path(folder, f"{number}.avi"), frames=4)


LAYOUTS = {
    "authors": lambda sizes: write_test_set("data/evaluation/videomatte_512x288", sizes),
    "unpacked": lambda sizes: write_test_set("data/videomatte_1920x1080", sizes),
    "youtubematte": lambda sizes: write_test_set("data/evaluation/a/b", sizes, layer="har"),
    "portraits": lambda sizes: write_portraits("data/evaluation/PPM-100", sizes),
    "videos": lambda sizes: write_videos("data/held_out", sizes),
}


def logged(command, folder):
    """Return the metrics of `validate` or `test` on the model of a fit."""
    line = f"{command} --config {folder}/config.yaml --trainer.default_root_dir {command}"
    assert execute(f"{line} --config logger/csv.yaml --trainer.logger.save_dir {command}") == 0
    (log,) = Path(command).rglob("metrics.csv")
    (values,) = csv.DictReader(log.read_text().splitlines())
    return {name.partition("/")[2]: float(value) for name, value in values.items()}


@pytest.mark.parametrize(("seed", "layout"), enumerate(LAYOUTS))
def test_all_commands_agree(seed, layout, capsys):
    draw = random.Random(seed)
    write_training_data()
    LAYOUTS[layout](draw.sample(SIZES, 3))
    placement = ("paper", "deploy", "full")[seed % 3]
    clips, frames = draw.choice([2, 3]), draw.choice([2, 3])
    data = [*SMALL, *flags("data.", eval_clips=clips, eval_frames=frames, eval_chunk=2)]
    options = f"--model.target null --model.qconfig.placement {placement} --data.val_clips null"
    assert execute(f"{FIT} {options} --data.root data --data.source.photographs false", *data) == 0
    fit = results_of("runs")
    (folder,) = Path("runs").glob("*/lightning_logs/version_0")
    _, row = fit["rows"]
    line = fit["meta"]["scored"]["text"]

    limits = f"--clips {clips} --frames {frames}"
    scores = evaluated(str(folder), "data", limits)
    assert scores["meta"]["scored"] == fit["meta"]["scored"]
    for group in ("metrics", "fidelity"):
        assert scores["rows"][-1][group] == pytest.approx(row[group], rel=1e-3)
    assert scores["rows"][-1]["cost"]["effective_flops"] == row["cost"]["effective_flops"]
    expected = {**row["metrics"], "mad_to_float": row["fidelity"]["mad"]}
    for command in ("validate", "test"):
        values = logged(command, folder)
        assert {name: values[name] for name in expected} == pytest.approx(expected, rel=1e-3)
    assert capsys.readouterr().out.count(line) == 4


@pytest.mark.parametrize(
    ("option", "ratios"),
    [("", [1, 0.5]), ("--downsample_ratio 1", [1, 1]), ("--downsample_ratio 0.75", [0.75, 0.75])],
)
def test_each_picture_has_its_own_ratio(option, ratios):
    sizes = [(32, 48), (16, 1024)]
    write_portraits("portraits", sizes)
    errors = []
    for number, (size, ratio) in enumerate(zip(sizes, ratios, strict=True)):
        network = create_model("downsampling", weights="tiny.pth", downsample_ratio=ratio)
        with torch.no_grad():
            matte = network.unroll(to_unit(picture(number, *size))[None, None]).pha
        errors.append(1e3 * (matte - to_unit(alpha(0, *size))).abs().mean().item())
    in_pytorch = evaluated(FLOAT, "portraits", option)
    assert in_pytorch["rows"][0]["metrics"]["mad"] == pytest.approx(sum(errors) / 2, rel=1e-5)
    assert in_pytorch["meta"]["scored"]["ratios"] == sorted(set(ratios))


def test_the_high_resolution_sets_have_the_ratio_of_rvms_paper_without_the_suite_too():
    write_test_set("evaluation/videomatte_1920x1080", [(64, 96)] * 3)
    whole = evaluated(FLOAT, "evaluation")
    *parts, total = evaluated(FLOAT, ".", "--suite rvm_hr")["rows"]
    assert whole["meta"]["downsample_ratio"] == 0.25
    assert total["name"] == "videomatte_1920x1080"
    assert total["metrics"] == pytest.approx(whole["rows"][0]["metrics"])
    motion, static = (part["metrics"]["mad"] for part in parts)
    assert total["metrics"]["mad"] == pytest.approx((2 * motion + static) / 3)


def test_a_model_keeps_the_ratio_at_which_it_was_calibrated():
    write_training_data()
    write_test_set("data/evaluation/set")
    options = "--data.root data --data.source.photographs false --model.downsample_ratio 0.5"
    assert execute(f"{FIT} {options}", *SMALL) == 0
    scores = evaluated("runs/qdrop_w4a4", "data")
    assert scores["meta"]["downsample_ratio"] == 0.5
    expected = results_of("runs")["rows"][-1]["metrics"]
    assert scores["rows"][0]["metrics"] == pytest.approx(expected, rel=1e-3)
