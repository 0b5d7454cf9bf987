"""Tests of benchmarks/claims.py, quality.py and testset.py."""

import csv
import re
from types import SimpleNamespace

import layouts
import numpy as np
import pytest
from jobs import SMALL, execute, flags
from scipy.stats import ttest_rel

from ptq4vm.data.sources import public
from ptq4vm.utils.digests import sha256_of


def read_list(path):
    with path.open(encoding="utf-8", newline="") as table:
        return list(csv.DictReader(table, delimiter="\t"))


def test_the_test_set_is_pinned_and_shares_no_file_with_the_data(script):
    files, data = read_list(script("testset").LIST), read_list(public.LIST)
    for column in ("name", "sha256"):  # both lists share one download cache
        further = {file[column] for file in files} - {file[column] for file in data}
        assert len(further) == len(files) >= 21
    for file in files:
        assert re.fullmatch("[0-9a-f]{40}", file["commit"])
        assert re.fullmatch("[0-9a-f]{64}", file["sha256"])
        assert file["licence"] in public._LICENCES
        assert file["use"] == "judge"


def test_intervals_are_over_clips_and_changes_within_seeds(script):
    before = [{"a": 2, "b": 4, "c": 8}, {"a": 8, "b": 4, "c": 2}]
    after = [{"c": 8, "b": 1, "a": 1}, {"c": 8, "b": 4, "a": 2}]
    interval = ttest_rel(np.log([2**0.5, 2, 8]), np.log([4, 4, 4])).confidence_interval()
    low, high = 100 * np.expm1(interval)
    cells = script("claims").change_cells(after, before)
    assert cells == ["4.00 → 2.83", f"-29 ({low:+.0f} to {high:+.0f})", "-50, +0", "2 of 3"]
    assert script("quality").score_cells(after, before) == ["2.83", "2.00, 4.00", "8.00", "4.00"]


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("--studies ablation", "Use --fits"),
        ("--only published-1", "qdrop_ofa-2, brecq-0, brecq_ofa-0, published-0.$"),
        ("--only brecq-0 --fits qdrop_ofa --seeds 4", ": qdrop-4, qdrop_ofa-4.$"),
    ],
)
def test_a_wrong_option_gets_advice(script, line, advice):
    with pytest.raises(SystemExit, match=advice):
        script("claims", f"--root data {line}").main()


@pytest.fixture
def study(script, tmp_path, monkeypatch, _tiny_for_rvm, _coarse_ranges):
    """Return a function that runs a script on small data, and returns its fits' commands."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PTQ4VM_CACHE", str(tmp_path / "cache"))
    layouts.write_foregrounds(tmp_path / "data/videomatte240k_layout")
    layouts.write_backgrounds(tmp_path / "data/backgrounds")
    layouts.write_evaluation(tmp_path / "data/evaluation", frames=2)
    for seed, name in enumerate(["clips/a", "held_out/b", "held_out/c"]):
        layouts.write_all(tmp_path / f"data/{name}.avi", layouts.shot(seed, 6))

    footage = tmp_path / "cache/footage"
    layouts.write_all(footage / "video.avi", layouts.shot(5, 3))
    layouts.write(footage / "photograph.png", layouts.picture(6, 128, 128))
    lines = ["name use starts repository commit path bytes sha256 licence"]
    lines += [f"{p.stem} judge 0 a/b c {p.name} 0 {sha256_of(p)} MIT" for p in footage.iterdir()]
    (tmp_path / "list.tsv").write_text("\n".join(lines).replace(" ", "\t"))
    monkeypatch.setattr("testset.LIST", tmp_path / "list.tsv")

    def run(name, line):
        commands = []

        def fit_in_process(command, check):
            commands.append(" ".join(command))
            return SimpleNamespace(returncode=execute("", *command[command.index("fit") :]))

        monkeypatch.setattr("study_fits.subprocess", SimpleNamespace(run=fit_in_process))
        data = " ".join(map(str, flags("data.", **SMALL, steps_per_epoch=1, settle=0)))
        small = f"{data} --data.source.photographs=false --trainer.limit_val_batches=0"
        script(name, f"--root data {small} {line}").main()
        return commands

    return run


def test_a_stopped_study_resumes_and_its_fits_are_reused(study, document, tmp_path):
    with pytest.raises(SystemExit, match="brecq-1 did not finish"):
        study("claims", "--seeds 1 --only brecq-1 --trainer.max_steps=1")

    page = document("results.md", "claims")
    brecq, gac = study("claims", "--seeds 1 2 --fits brecq_ofa")
    assert "--ckpt_path=last" in brecq
    assert re.search(r"--seed_everything=1 .*--model.checkpoint=\S+brecq-1", gac)
    counts = re.findall(r"\d of (\d)", page.read_text())
    assert counts == ["2", "1", "2", "2", "3", "3"], "the photograph doesn't count for flicker"
    assert len(list(tmp_path.glob("runs/study/scores/*/worst/brecq_ofa-1/1-*.jpg"))) == 3
    difference = re.search(r"([\d.]+) →", page.read_text())[1]

    page = document("results.md", "quality")
    assert study("quality", "--seeds 1 --fits brecq") == []
    assert f"| `fit/brecq_w4a4.yaml` | {difference} |" in page.read_text()


@pytest.mark.stress
@pytest.mark.usefixtures("_small_samples")
def test_every_fit_of_the_study_runs(study, document):
    page = document("results.md", "claims")
    assert len(study("claims", "--seeds 0 --videos clips")) == 6
    assert page.read_text().count("| QDrop + published GAC + OFA | QDrop |") == 3
    assert len(study("quality", "--seeds 0")) == 3
