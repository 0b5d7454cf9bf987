"""Recipes with seeds, what an interrupted one keeps, and the lineage of their models."""

import csv
import json
import signal
from pathlib import Path

import pytest
import tiny
from forked import Forked, ranks
from jobs import SMALL, end_wandb, execute, flags, program_without_report
from safetensors import safe_open
from wandb_server import wandb_server

from ptq4vm import GACModule
from ptq4vm.matting import open_model
from ptq4vm.pipeline import QuantizeResult

pytestmark = [pytest.mark.filterwarnings("ignore::UserWarning"), pytest.mark.usefixtures("command")]
STUDY = """
seeds: [0, 1]
rows:
  biq: {config: fit/biq_w8a8.yaml}
  gac: {config: fit/gac_w8a8.yaml, start: biq, options: &short {trainer.max_epochs: 2}}
  mine: {config: mine.yaml, start: biq, options: *short}
"""
MINE = """
import os

import my_weights
from ptq4vm import GACModule


class Mine(GACModule):
    def losses(self, values, states, batch):
        if os.path.exists("stop") and (self.seed, self.current_epoch) == (1, 1):
            os.kill(os.getpid(), 9)
        mean = my_weights.MEAN * (values["pha"] - batch.teacher_pha).mean().abs()
        return super().losses(values, states, batch) | {"mean": mean}
"""
WORDS = [
    "quantize",
    *flags(recipe="study.yaml", network="tiny", export="false"),
    "--model.weights=tiny.pth",
    *flags("data.", **SMALL, steps_per_epoch=2),
    "--trainer.accelerator=cpu",
]


@pytest.fixture(autouse=True)
def _files(command):
    Path("study.yaml").write_text(STUDY)
    Path("mine.yaml").write_text("base: fit/gac_w8a8.yaml\nmodel: {class_path: my_gac.Mine}")
    Path("my_gac.py").write_text(MINE)
    Path("my_weights.py").write_text("MEAN = 1.0")


def study(output, processes=1):
    words = [tiny.__file__, *WORDS, f"--output={output}", f"--trainer.devices={processes}"]
    launch = [ranks, processes] if processes > 1 else []
    job = Forked(*launch, program_without_report, *words, folder=Path.cwd())
    said = " ".join("".join(job.communicate()).split())
    return job.returncode, said


def table(folder):
    assert execute("compare --csv table.csv --latex table.tex", folder) == 0
    return list(csv.DictReader(Path("table.csv").read_text().splitlines()))


def lineage(path):
    with safe_open(path, "pt") as file:
        return json.loads(file.metadata()["ptq4vm"])["lineage"]


@pytest.mark.slow
@pytest.mark.posix
def test_a_killed_study_in_two_processes_repeats_no_fit_and_gives_the_same_table():
    Path("stop").touch()
    assert study("resumed", 2)[0] != 0
    Path("stop").unlink()
    status, said = study("resumed", 2)
    assert status == 0, said
    assert said.count("was finished before") == 5
    assert "last.ckpt" in said
    assert study("whole", 2)[0] == 0
    rows = table("resumed")
    assert rows == table("whole")
    assert [(row["method"], row["seeds"]) for row in rows[1:]] == [
        (name, "2") for name in ("biq", "gac", "mine")
    ]
    assert "Mean ± standard deviation over 2 seeds" in said
    assert "mine gac W8A8 2" in said  # paired with the row of the same start
    assert "result mine_seed1" in said
    assert "* has the lowest" in said


@pytest.mark.slow
@pytest.mark.posix
def test_after_an_edit_rows_are_fitted_again_and_no_table_counts_the_old_ones():
    Path("stop").touch()
    assert study("run")[0] == -signal.SIGKILL
    Path("stop").unlink()
    Path("my_weights.py").write_text("MEAN = 100.0")
    status, said = study("run")
    assert status == 0, said
    assert said.count("is fitted again: my_weights.py has changed") == 2
    assert said.count("was finished before") == 4
    assert study("whole")[0] == 0
    assert table("run") == table("whole")
    assert "your classes may have changed" in study("run")[1]


@pytest.mark.slow
def test_models_and_exports_name_their_origin_in_files_and_in_wandb(command, monkeypatch):
    Path("study.yaml").write_text(STUDY.partition("  mine")[0])
    monkeypatch.setattr("ptq4vm.pipeline.recipes.timing.measure_speed", lambda *_, **__: [])
    artifacts = []
    with wandb_server(artifacts) as (variables, runs):
        for name, value in {**variables, "WANDB_MODE": "online"}.items():
            monkeypatch.setenv(name, value)
        options = "--export=true --model.keep_better_start=false --config=logger/wandb.yaml"
        try:
            assert execute(" ".join(WORDS), "--output=run", *options.split()) == 0
        finally:
            end_wandb()
    result = QuantizeResult(Path("run"))
    fits = {name: fit for (_, name), fit in result.run.fits.items()}
    models = {name: lineage(fit.checkpoint("W8A8")) for name, fit in fits.items()}
    for seed in (0, 1):
        start, tuned = models[f"biq_seed{seed}"], models[f"gac_seed{seed}"]
        assert (start["start"], tuned["start"], tuned["seed"]) == (None, start["model"], seed)
        assert tuned["scores"]["mad_to_float"] == fits[f"gac_seed{seed}"].rows[-1].fidelity.mad
    assert models["biq_seed0"]["data"] != models["biq_seed1"]["data"]
    assert open_model(result.models["W8A8"]).description["model"] == tuned["model"]

    sent = [json.loads(artifact.get("metadata") or "{}") for artifact in artifacts]
    assert all(model in sent for model in models.values())
    assert any(values.get("sha256") == result.verdicts[0].sha256 for values in sent)
    assert str(Path.cwd()) not in json.dumps(sent)
    inputs = [len(runs[fit.record["wandb_run"]].get("inputs", ())) for fit in fits.values()]
    assert inputs == [0, 1, 0, 1]
    assert any({"verdicts", "report"} <= run["summary"].keys() for run in runs.values())
    assert "standard deviation over 2 seeds" in result.report.read_text()


@pytest.mark.parametrize(
    ("old", "new", "option", "cause"),
    [
        ("[0, 1]", "[0, 0]", "", "different seeds"),
        ("[0, 1]", "3", "", "different seeds"),
        ("trainer.max_epochs", "seed_everything", "", "Leave seed_everything out of gac"),
        ("", "", "--seed_everything=1", "Leave --seed_everything out"),
        ("start: biq, options: &", "options: &", "", "Name an earlier row as its start"),
        ("mine.yaml", "fit/gac_w8a8.yaml", "--model.checkpoint=a", "Leave --model.checkpoint out"),
    ],
)
def test_unclear_studies_are_refused(command, capsys, monkeypatch, old, new, option, cause):
    Path("study.yaml").write_text(STUDY.replace(old, new).partition("  mine: {config: mine")[0])
    assert command(f"quantize --recipe study.yaml {option}") == 2
    assert cause in " ".join(capsys.readouterr().err.split())


@pytest.mark.usefixtures("_no_report")
def test_a_row_follows_its_start_into_a_new_fit(monkeypatch, capsys):
    def interrupt(phase, _):
        if phase.seed == 1:
            raise KeyboardInterrupt

    Path("study.yaml").write_text(STUDY.partition("  mine")[0])
    with monkeypatch.context() as patch:
        patch.setattr(GACModule, "on_before_backward", interrupt)
        assert execute(" ".join(WORDS), "--output=run") == 130
    # As on a GPU, where a repeated fit gives another model.
    first, second = sorted(Path("run").glob("w8a8/biq_*/*/*/quantized.safetensors"))
    first.write_bytes(second.read_bytes())
    assert execute(" ".join(WORDS), "--output=run") == 0
    assert "gac_seed0 is fitted again: its start has changed" in capsys.readouterr().err
