"""Recipes with seeds, what an interrupted one keeps, and the lineage of their models."""

import csv
import json
import signal
from pathlib import Path

import pytest
import tiny
from forked import Forked, ranks
from jobs import SMALL, contents, end_wandb, execute, flags, program_without_report, refused
from safetensors import safe_open
from wandb_server import wandb_server

from ptq4vm import GACModule
from ptq4vm.matting import open_model
from ptq4vm.pipeline import QuantizeResult
from ptq4vm.pipeline.lightning_cli.python_options import PythonOptions
from ptq4vm.pipeline.recipes.row_loader import RowLoader, _read_settings
from ptq4vm.pipeline.recipes.rows import read_recipe
from ptq4vm.pipeline.recipes.run import _file_size
from ptq4vm.utils.terminal import format_number

pytestmark = [pytest.mark.filterwarnings("ignore::UserWarning"), pytest.mark.usefixtures("command")]
STUDY = """
seeds: [0, 1]
rows:
  biq: {config: fit/biq_w8a8.yaml}
  gac: {config: fit/gac_ofa_w4a4.yaml, start: biq, options: &short {trainer.max_epochs: 2}}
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
    Path("mine.yaml").write_text("base: fit/gac_ofa_w4a4.yaml\nmodel: {class_path: my_gac.Mine}")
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
    assert " mine gac " in said  # paired with the row of the same start
    assert "In all rows, bits: W8A8, seeds: 2." in said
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
    assert study("run")[1].count("was finished before") == 6
    (kept,) = Path("whole").glob("w8a8/mine_seed0/*/*/source/my_weights.py")
    assert kept.read_text() == "MEAN = 100.0"
    Path("my_weights.py").write_text("MEAN = 2.0")
    assert "has a finished run, but my_weights.py has changed" in study("run")[1]


@pytest.mark.slow
@pytest.mark.posix
def test_a_study_grows_in_two_processes_and_gives_the_table_of_a_whole_one():
    Path("study.yaml").write_text(STUDY.replace("[0, 1]", "[1]").partition("  mine")[0])
    assert study("grown", 2)[0] == 0
    Path("study.yaml").write_text(STUDY)
    status, said = study("grown", 2)
    assert status == 0, said
    assert said.count("was finished before") == 2
    assert len(list(Path("grown").rglob("run.json"))) == 6
    assert study("whole", 2)[0] == 0
    assert table("grown") == table("whole")


@pytest.mark.usefixtures("_no_report")
def test_only_more_of_the_same_joins_a_run(capsys):
    recipe = "config: fit/biq_w8a8.yaml\nrows: {biq: }\nseeds: "
    Path("study.yaml").write_text(recipe + "[1]")
    line = " ".join([*WORDS, "--output=run"])
    assert execute(line) == 0
    before = contents(Path("run"))
    Path("study.yaml").write_text(recipe + "[0, 1]")
    assert "has another run" in refused(capsys, line, "--data.num_sequences=3")
    assert "such as W8A8 biq_seed1" in refused(capsys, line, "--bits=W6A6")
    assert contents(Path("run")) == before
    assert execute(line, "--bits=[W6A6, W8A8]") == 0
    assert len(list(Path("run").rglob("run.json"))) == 4
    rows = table("run")[1:]
    assert [(row["bits"], row["seeds"]) for row in rows] == [("W6A6", "2"), ("W8A8", "2")]


@pytest.mark.usefixtures("_no_report")
def test_a_new_start_of_a_finished_row_is_refused_before_it_is_fitted(capsys):
    rows = STUDY.replace("seeds: [0, 1]", "").partition("  mine")[0]
    Path("study.yaml").write_text(rows)
    line = " ".join([*WORDS, "--output=run"])
    assert execute(line) == 0
    before = contents(Path("run"))
    new_row = "  other: {config: fit/biq_w8a8.yaml, options: {model.learn_rounding: false}}\n"
    rows = rows.replace("  gac:", f"{new_row}  gac:").replace("start: biq", "start: other")
    Path("study.yaml").write_text(rows)
    message = refused(capsys, line)
    assert contents(Path("run")) == before
    assert "w8a8/gac" in message


@pytest.mark.slow
def test_the_files_of_a_former_result_move_to_its_fit(monkeypatch):
    monkeypatch.setattr("ptq4vm.pipeline.timing.measure_speed", lambda *_, **__: [])
    for seeds, export in (("[0]", "true"), ("[0, 1]", "false")):
        Path("study.yaml").write_text(STUDY.replace("[0, 1]", seeds).partition("  gac")[0])
        assert execute(" ".join(WORDS), "--output=run", f"--export={export}") == 0
    result = QuantizeResult(Path("run"))
    assert not result.models
    (file,) = Path("run/w8a8").rglob("model.onnx")
    former = result.run.fits["W8A8", "biq_seed0"]
    assert file.parent == former.folder
    assert former.verdicts("W8A8")[0].model == lineage(former.checkpoint("W8A8"))["model"]
    ratios = [fit.rows[-1].noise_ratio for fit in result.run.fits.values()]
    assert f"difference  {format_number(sum(ratios) / 2)} ± " in str(result)


def test_shared_options_go_to_the_rows_that_take_them():
    shared = "options: {model.lr: 0.5, model.drop_prob: 0.25, trainer.max_epochs: 7}"
    rows = STUDY.partition("  mine")[0]
    Path("study.yaml").write_text(f"config: more.yaml\n{shared}{rows}")
    Path("more.yaml").write_text("data: {seq_length: 3}")
    loader = RowLoader(read_recipe(Path("study.yaml")), [], PythonOptions({}))
    biq, gac = (_read_settings(loader._argv(name)) for name in ("biq_seed1", "gac_seed1"))
    assert (biq["model.drop_prob"], gac["model.lr"]) == (0.25, 0.5)
    assert "model.lr" not in biq
    assert (biq["trainer.max_epochs"], gac["trainer.max_epochs"]) == (7, 2)
    assert biq["data.seq_length"] == gac["data.seq_length"] == 3


def test_text_in_a_recipe_reaches_its_fit():
    bits = "bits: {W4A8: {model.qconfig.small_layers: 9e-1}}"
    row = "rows: {a: {config: fit/biq_w8a8.yaml, options: {data.held_out: [🎬]}}}"
    Path("study.yaml").write_text(f"{bits}\n{row}", encoding="utf-8")
    loader = RowLoader(read_recipe(Path("study.yaml")), [], PythonOptions({}))
    assert _read_settings(loader._argv("a"))["data.held_out"] == ["🎬"]
    assert _file_size("W4A8", loader) == (4, 0.9)


@pytest.mark.slow
def test_models_and_exports_name_their_origin_in_files_and_in_wandb(command, monkeypatch):
    Path("study.yaml").write_text(STUDY.partition("  mine")[0])
    monkeypatch.setattr("ptq4vm.pipeline.timing.measure_speed", lambda *_, **__: [])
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
    assert {"verdicts", "study"} <= runs[fits["gac_seed1"].record["wandb_run"]]["summary"].keys()
    assert [run["config"]["row"]["value"] for run in runs.values()] == ["biq", "gac"] * 2
    names = [x["artifactCollectionName"] for x in artifacts if x["artifactTypeName"] == "model"]
    assert names[:2] == names[2:]
    assert [name.split("-")[1][:3] for name in names[:2]] == ["biq", "gac"]
    assert "standard deviation over 2 seeds" in result.report.read_text()


@pytest.mark.parametrize(
    ("old", "new", "option", "cause"),
    [
        ("[0, 1]", "[0, 0]", "", "different seeds"),
        ("[0, 1]", "3", "", "different seeds"),
        ("trainer.max_epochs", "seed_everything", "", "Leave seed_everything out of gac"),
        ("", "", "--seed_everything=1", "Leave seed_everything out"),
        ("", "", "--data.seed=1", "Leave data.seed out"),
        ("trainer.max_epochs", "data.seed", "", "Leave data.seed out of gac"),
        ("rows:", "bits: {W8A8: {seed_everything: 1}}\nrows:", "", "out of the bits W8A8"),
        ("rows:", "options: {data.seed: 1}\nrows:", "", "options of all rows"),
        pytest.param("[0, 1]", str([*range(501)]), "", "1,002 fits", id="seeds"),
        pytest.param("[0, 1]", str([*range(251)]), "--bits=[W8A8,W4A8]", "1,004 fits", id="bits"),
        ("start: biq, options: &", "options: &", "", "Name an earlier row as its start"),
        (
            "mine.yaml",
            "fit/gac_ofa_w4a4.yaml",
            "--model.checkpoint=a",
            "Leave --model.checkpoint out",
        ),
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
