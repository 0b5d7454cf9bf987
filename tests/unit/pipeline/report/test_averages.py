"""Tests of means and deviations over seeds."""

import csv
from statistics import mean, stdev

import pytest
from folders import write_run
from jobs import execute

from ptq4vm.pipeline.report.averages import average_runs
from ptq4vm.results.repetitions import group_by_settings
from ptq4vm.results.run_folder import read_run

MADS = (5.0, 5.5, 7.0)
"""MAD of the float row in the runs of a group."""


def write_seeds(folder, name, **settings):
    return [
        write_run(folder / f"{name}_seed{seed}", ["W8A8"], mad=mad, seed=seed, **settings)
        for seed, mad in enumerate(MADS)
    ]


def test_runs_that_differ_only_in_their_seed_are_averaged(tmp_path):
    folders = [*write_seeds(tmp_path, "short", block_steps=8), *write_seeds(tmp_path, "long")]
    groups = group_by_settings([read_run(folder) for folder in folders])
    assert [len(group) for group in groups] == [3, 3]
    _, biq, _, long_biq, _ = average_runs(groups)  # the float model has one row
    assert (biq.runs, biq.name, biq.bits, biq.seeds) == ("short", "BIQ", "W8A8", 3)
    assert long_biq.runs == "long"
    mads = [mad + 1 for mad in MADS]
    assert biq.means["mad"] == pytest.approx(mean(mads))
    assert biq.deviations["mad"] == pytest.approx(stdev(mads))
    assert biq.means["mad_to_float"] == 1


def test_a_repeated_seed_and_other_settings_are_no_group(tmp_path):
    folders = [write_run(tmp_path / "a"), write_run(tmp_path / "b")]
    folders.append(write_run(tmp_path / "c", seed=1, block_steps=8))
    assert [len(group) for group in group_by_settings(map(read_run, folders))] == [1, 1, 1]


def test_the_table_for_a_paper_takes_one_command(tmp_path, capsys):
    runs = write_seeds(tmp_path, "run")
    table, latex = tmp_path / "table.csv", tmp_path / "table.tex"
    assert execute("compare", *runs, "--csv", table, "--latex", latex) == 0
    assert "over 3 seeds" in capsys.readouterr().out
    with table.open(newline="") as file:
        rows = list(csv.DictReader(file))
    assert [row["method"] for row in rows] == ["float", "BIQ", "BIQ + <GAC>"]
    assert float(rows[1]["mad_std"]) == pytest.approx(stdev(MADS))
    text = latex.read_text()
    assert "\n\\begin{tabular}" in text
    assert r"BIQ & $6.83 \pm 1.04$ & 1.00" in text
    assert r"Mean $\pm$ standard deviation over 3 seeds" in text
    assert "All methods are W8A8" in text
    assert "paired over 3 seeds" in text
    assert rows[1]["mad_vs_BIQ"] == ""
    low, change, high = (float(rows[2][f"mad_vs_BIQ{end}"]) for end in ("_low", "", "_high"))
    assert low <= change <= high
    assert f"${change:+.0f}$ (${low:+.0f}$ to ${high:+.0f}$)" in text
    assert r"BIQ + \textless{}GAC\textgreater{}" in text


def test_seeds_of_edited_code_are_not_averaged(tmp_path):
    folders = [
        write_run(tmp_path / f"run{seed}", ["W8A8"], seed=seed, code={"Mine": f"python:{code}:a"})
        for seed, code in enumerate(["code", "code", "edited"])
    ]
    assert [len(group) for group in group_by_settings(map(read_run, folders))] == [2, 1]
