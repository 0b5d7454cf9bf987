"""Tests of what a fit leaves in the folders of its loggers: scores and pictures next to float."""

import csv
from pathlib import Path

import cv2
import pytest
import tiny
from forked import Forked, program, ranks
from jobs import SMALL, end_wandb, execute, flags
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from wandb_runs import read_history

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
CONFIGS = Path(__file__).parents[3] / "lightning_configs"
SCORES = {"val/mad", "val/dtssd", "val/mad_to_float", "val/float/mad", "val/float/dtssd"}


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tiny.save_weights(Path("tiny.safetensors"))
    return tmp_path


def command(name, cache, logger, **model):
    """Return the words that run a shipped configuration on a small network."""
    data = {**SMALL, "eval_clips": 2, "cache_dir": cache}
    trainer = {"accelerator": "cpu", "enable_progress_bar": "false"}
    return [
        "fit",
        f"--config={CONFIGS}/demo/{name}.yaml",
        f"--config={CONFIGS}/logger/{logger}.yaml",
        *flags("model.init_args.", weights="tiny.safetensors", **model),
        *flags("data.", **data),
        *flags("trainer.", **trainer),
    ]


def rows_of(table):
    """Return the rows of a CSV logger that have scores."""
    rows = csv.DictReader(table.read_text().splitlines())
    return [row for row in rows if row["val/mad"]]


@pytest.mark.usefixtures("_coarse_ranges")
def test_every_phase_ends_with_scores_and_pictures(folder, cache):
    biq = command("biq", cache, "csv", network="tiny")
    assert execute(*biq, "--data.steps_per_epoch=2") == 0
    version = Path("runs/csv/version_0")
    start, row = rows_of(version / "metrics.csv")  # before the first and after the last block
    assert float(start["val/mad"]) == pytest.approx(float(start["val/float/mad"]), rel=1e-3)
    assert all(float(row[name]) > 0 for name in SCORES)
    pictures = sorted(version.glob("val/alpha/*.png"))
    assert len(pictures) == 2
    height, width = SMALL["height"], SMALL["width"]
    assert cv2.imread(str(pictures[0])).shape == (height, 4 * width, 3)

    gac = command("gac", cache, "tensorboard", flow_weight=0.05)
    once = flags("trainer.", val_check_interval=1.0, check_val_every_n_epoch=3)
    assert execute(*gac, "--data.steps_per_epoch=2", *once) == 0
    (version,) = Path("runs/tensorboard").iterdir()
    events = EventAccumulator(str(version)).Reload()
    scalars = events.Tags()["scalars"]
    assert set(scalars) >= SCORES
    groups = [tag.split("/")[0] for tag in events.Tags()["images"]]
    assert sorted(groups[:3]) == ["calibration", "val", "val"]
    assert groups[3:] in (["result", "result"], ["last", "last"])  # "last" if GAC keeps its start
    terms = ("teacher", "fgr", "state", "feature", "flow")
    values = [events.Scalars(f"gac/{name}") for name in ("loss", *terms)]
    for loss, *parts in zip(*values, strict=True):
        assert loss.value == pytest.approx(sum(part.value for part in parts), rel=1e-5)


def program_with_wandb(*words):
    """Run the command line; what a process leaves to W&B when it ends is done before that."""
    try:
        program(*words)
    finally:
        end_wandb()


def test_two_processes_log_one_run(folder, cache):
    words = command("biq", cache, "wandb", network="tiny")
    words += ["--data.steps_per_epoch=2", "--trainer.devices=2"]
    both = Forked(ranks, 2, program_with_wandb, tiny.__file__, *words, folder=folder)
    _, errors = both.communicate()
    assert both.returncode == 0, errors
    rows = read_history(Path("runs/wandb"))
    _, scores = [row for row in rows if "val/mad" in row]
    assert scores.keys() >= SCORES
    pictures = [row for row in rows if any(name.startswith("val/alpha") for name in row)]
    steps = {row["trainer/global_step"] for row in pictures}
    assert steps == {0, scores["trainer/global_step"]}, "side by side on W&B's axis"
    assert sum("blocks.path" in row for row in rows) == 1
