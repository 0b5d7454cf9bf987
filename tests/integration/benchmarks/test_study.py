"""Tests of benchmarks/study."""

import csv
import re
import shutil
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import layouts
import numpy as np
import pytest
import yaml
from jobs import SMALL, execute, flags
from scipy.stats import ttest_rel

from ptq4vm import evaluate, load_model
from ptq4vm.data import VideoMattingDataModule
from ptq4vm.data.sources import public
from ptq4vm.utils.digests import sha256_of

ROOT = Path(__file__).parents[3]
PUBLISHED_BIQ = ROOT / "lightning_configs/published/biq.yaml"


def read_list(path):
    with path.open(encoding="utf-8", newline="") as table:
        return list(csv.DictReader(table, delimiter="\t"))


def test_the_test_set_is_pinned_and_shares_no_file_with_the_data(script):
    files, data = read_list(script("study.testset").LIST), read_list(public.LIST)
    for column in ("name", "sha256"):  # both lists share one download cache
        further = {file[column] for file in files} - {file[column] for file in data}
        assert len(further) == len(files) >= 21
    for file in files:
        assert re.fullmatch("[0-9a-f]{40}", file["commit"])
        assert re.fullmatch("[0-9a-f]{64}", file["sha256"])
        assert file["licence"] in public._LICENCES
        assert file["use"] == "judge"


def test_intervals_are_over_scenes_and_ratios_within_seeds(script):
    tables = script("study.tables")
    before = [{"a": 2, "b": 4, "c": 8}, {"a": 8, "b": 4, "c": 2}]
    after = [{"c": 8, "b": 1, "a": 1}, {"c": 8, "b": 4, "a": 2}]
    interval = ttest_rel(np.log([2**0.5, 2, 8]), np.log([4, 4, 4])).confidence_interval()
    low, high = np.exp(interval)
    assert tables.ratio_cell(after, before) == f"0.71 ({low:.2f} to {high:.2f})"
    assert tables.seed_ratios_cell(after, before) == "0.50, 1.00"
    assert tables.mean_cell(after) == "4.00"
    assert tables.quality_cells(after, before) == ["2.83", "2.00, 4.00", "8.00", "4.00"]


def test_the_backgrounds_of_a_scene_count_as_one_sample(script):
    errors = {
        "set/a_wall": {"mad": [1, 3]},
        "set/a_bay": {"mad": [5, 7]},
        "set/b_bay": {"mad": [2]},
    }
    assert script("study.scores").scene_means(errors, "mad") == {"set/a": 4, "set/b": 2}


def test_each_row_has_its_seeds_and_its_baselines(script):
    fits = script("study.fits")
    runs = fits.plan_runs(fits.FITS, None)
    assert Counter(run.fit for run in runs) == {name: fit.seeds for name, fit in fits.FITS.items()}
    pairs = script("study.tables").comparisons(dict.fromkeys(runs))
    starts = {names: [str(run) for run in by_run.values()] for names, by_run in pairs.items()}
    assert starts == {
        ("qdrop_gac", "qdrop"): ["qdrop-0", "qdrop-1"],
        ("qdrop_ofa", "qdrop"): ["qdrop-0", "qdrop-1"],
        ("qdrop_ofa", "qdrop_gac"): ["qdrop_gac-0", "qdrop_gac-1"],
        ("qdrop_short_gac", "qdrop"): ["qdrop-0"] * 3,
        ("qdrop_10x", "qdrop"): ["qdrop-0"],
        ("brecq_ofa", "brecq"): ["brecq-0"],
        ("grids_short_gac", "grids"): ["grids-0"] * 3,
        ("grids_full_gac", "grids"): ["grids-0"],
    }
    chosen = fits.plan_runs(["brecq_ofa", "biq_w8a8"], [4, 5])
    assert list(map(str, chosen)) == ["biq_w8a8-4", "biq_w8a8-5", "brecq-4", "brecq_ofa-4"]


def test_the_published_grids_are_those_of_the_published_file(script, capsys):
    options = script("study.fits").FITS["grids"].options
    with pytest.raises(SystemExit, match="0"):
        execute(f"fit {options} --print_config")
    model = yaml.safe_load(capsys.readouterr().out)["model"]["init_args"]
    published = yaml.safe_load(PUBLISHED_BIQ.read_text())["model"]["init_args"]
    assert model["target"] == published["target"]
    assert model["qconfig"].items() >= (published["qconfig"] | {"range_method": "mse"}).items()


def test_cpu_time_adds_up_over_resumed_fits_or_is_unknown(script, tmp_path):
    fits = script("study.fits")
    run, path = fits.Run("qdrop", 0), tmp_path / "qdrop-0.time.json"
    busy = [sys.executable, "-c", "import time\nwhile time.process_time() < 0.2: pass"]
    fits._run_timed(busy, path, resumes=True)
    assert fits.cpu_minutes(run, tmp_path) is None, "nobody timed its first part"
    fits._run_timed(busy, path, resumes=False)
    fits._run_timed(busy, path, resumes=True)
    assert 60 * fits.cpu_minutes(run, tmp_path) == pytest.approx(0.45, abs=0.1)


def test_the_minutes_of_a_fit_follow_those_of_its_start(script):
    Run = script("study.fits").Run
    minutes = {("qdrop", 0): 4, ("qdrop", 1): 6, ("qdrop_ofa", 0): 10, ("qdrop_ofa", 1): None}
    records = {Run(*run): SimpleNamespace(cpu_minutes=value) for run, value in minutes.items()}
    minutes_cell = script("study.tables").minutes_cell
    assert minutes_cell([Run("qdrop_ofa", 0), Run("qdrop_ofa", 1)], records) == "5 + 10"
    assert minutes_cell([Run("qdrop_ofa", 1)], records) == "–"


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("--only qdrop --fits qdrop_ofa --seeds 4", ": qdrop-4, qdrop_ofa-4.$"),
        ("--only gac-0 --fits grids_full_gac", ": grids-0, grids_full_gac-0.$"),
    ],
)
def test_a_wrong_option_gets_advice(script, line, advice):
    with pytest.raises(SystemExit, match=advice):
        script("study.__main__", f"--root data {line}").main()


@pytest.fixture
def study(script, small_benchmark, tmp_path, monkeypatch, _tiny_for_rvm, _coarse_ranges):
    """Return a function that runs a script on small data, and returns its fits' commands."""
    monkeypatch.chdir(tmp_path)
    layouts.write_foregrounds(tmp_path / "data/videomatte240k_layout")
    layouts.write_backgrounds(tmp_path / "data/backgrounds")
    layouts.write_evaluation(tmp_path / "data/evaluation", frames=2)
    for seed, name in enumerate(["clips/a", "held_out/b", "held_out/c"]):
        layouts.write_all(tmp_path / f"data/{name}.avi", layouts.shot(seed, 6))

    files = [tmp_path / "cache/footage" / name for name in ("video.avi", "photograph.png")]
    layouts.write_all(files[0], layouts.shot(5, 3))
    layouts.write(files[1], layouts.picture(6, 128, 128))
    lines = ["name use starts repository commit path bytes sha256 licence"]
    lines += [f"{p.stem} judge 0 a/b c {p.name} 0 {sha256_of(p)} MIT" for p in files]
    (tmp_path / "list.tsv").write_text("\n".join(lines).replace(" ", "\t"))
    monkeypatch.setattr("benchmarks.study.testset.LIST", tmp_path / "list.tsv")

    def run(line, name="study.__main__"):
        commands = []

        def fit_in_process(command, check):
            commands.append(" ".join(command))
            if "fit" not in command:
                return SimpleNamespace(returncode=script("peers").main(command[3:]))
            return SimpleNamespace(returncode=execute("", *command[command.index("fit") :]))

        monkeypatch.setattr("benchmarks.study.fits.subprocess", SimpleNamespace(run=fit_in_process))
        data = " ".join(map(str, flags("data.", **SMALL, steps_per_epoch=1, settle=0)))
        small = f"{data} --data.source.photographs=false --trainer.limit_val_batches=0"
        script(name, f"--root data {small} {line}").main()
        return commands

    return run


def rows_of(text, title):
    """Return the other cells of each table row that begins with a title."""
    rows = [line.strip("| ").split(" | ") for line in text.splitlines()]
    return [cells[1:] for cells in rows if cells[0] == title]


def test_a_stopped_study_resumes_and_its_fits_are_reused(study, document, tmp_path):
    with pytest.raises(SystemExit, match="brecq-1 did not finish"):
        study("--only brecq-1 --trainer.max_steps=1")

    page = document("results.md", "claims")
    brecq, gac = study("--seeds 1 2 --fits brecq_ofa --tables claims")
    assert "--ckpt_path=last" in brecq
    assert re.search(r"--seed_everything=1 .*--model.checkpoint=\S+brecq-1", gac)
    to_truth, to_float = rows_of(page.read_text(), "BRECQ + GAC + OFA")
    assert to_truth[0] == to_float[0] == "BRECQ"
    assert " to " in to_float[1]
    assert "one scene" in to_float[3], "the photograph doesn't count for flicker"
    assert len(list(tmp_path.glob("runs/study/scores/*/worst/brecq_ofa-1/1-*.jpg"))) == 4

    page = document("results.md", "quality")
    assert study("--seeds 1 --fits brecq_ofa --tables quality") == []
    before = rows_of(page.read_text(), "BRECQ")[0][0]
    after = rows_of(page.read_text(), "BRECQ + GAC + OFA")[0][0]
    assert float(after) / float(before) == pytest.approx(float(to_float[2]), abs=0.02)


def test_finished_rows_have_the_scores_of_evaluate(study, document, tmp_path, capsys):
    study("--only brecq-0")
    page = document("results.md", "true_alpha")
    capsys.readouterr()
    assert study("--finished --tables true_alpha") == []
    printed = capsys.readouterr().out
    assert "\nold\n" in page.read_text()
    assert not rows_of(printed, "QDrop")

    models = {"float": "rvm_mobilenetv3", "BRECQ": tmp_path / "runs/study/brecq-0"}
    for title, model in models.items():
        costs, *sets = rows_of(printed, title)
        assert costs[0] == ("W32A32" if title == "float" else "W4A4")
        for name, cells in zip(("videos", "photographs"), sets, strict=True):
            data = VideoMattingDataModule(evaluation=f"runs/true_alpha/{name}")
            scores = evaluate(load_model(model), data, accelerator="cpu")
            expected = [scores[key] for key in ("mad", "mse", "grad", "conn", "dtssd")]
            assert list(map(float, cells[:5])) == pytest.approx(expected, abs=0.006)


def test_records_give_the_tables_without_fits_or_clips(study, document, tmp_path):
    page = document("results.md", "true_alpha")
    study("--fits brecq --tables true_alpha --records records")
    table = page.read_text()
    assert len(rows_of(table, "BRECQ")) == 3
    for folder in ("data", "runs", "cache"):
        shutil.rmtree(tmp_path / folder)

    page = document("results.md", "true_alpha")
    assert study("--fits brecq --records records") == []
    assert page.read_text() == table


def test_the_published_tables_are_those_of_the_records(script, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(ROOT / "benchmarks/study/records", "records")
    script("study.__main__", "--root none --records records --finished").main()
    rows = [line for line in capsys.readouterr().out.splitlines() if line.startswith("|")]
    page = (ROOT / "docs/results.md").read_text(encoding="utf-8")
    tables = re.findall(r"<!-- table (?:true_alpha|quality|claims) -->(.*?)<!--", page, re.DOTALL)
    assert rows == [line for line in "".join(tables).splitlines() if line.startswith("|")]


@pytest.mark.stress
@pytest.mark.usefixtures("_small_samples")
def test_every_fit_of_the_study_runs(study, script, document):
    pytest.importorskip("nncf")
    page = document("results.md", "true_alpha")
    fits = script("study.fits").FITS
    assert len(study("--seeds 0 --data.source.videos=clips")) == len(fits)
    for fit in fits.values():
        assert len(rows_of(page.read_text(), fit.title)) == 3
    assert rows_of(page.read_text(), "NNCF")[0][:2] == ["W8A8", "–"]
