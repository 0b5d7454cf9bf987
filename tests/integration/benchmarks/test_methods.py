"""Tests of the scripts in benchmarks/ that compare methods, without their runs."""

import subprocess
from fractions import Fraction
from types import SimpleNamespace

import layouts
import pytest
from jobs import execute

from ptq4vm.results.rows import Cost, Fidelity, ResultRow
from ptq4vm.results.run_index import read_finished_run

METRICS = {"mad": 1.0, "mse": 2.0, "grad": 3.0, "conn": 4.0, "dtssd": 5.0}


def test_publish_replaces_marked_tables_and_only_prints_others(script, document, capsys):
    page = document("results.md", "quality")
    script("common").publish("results.md", {"speed": "| 1 |", "quality": "| 2 |"})
    assert page.read_text() == (
        "Before.\n\n<!-- table quality -->\n\n| 2 |\n\n<!-- end quality -->\n\nAfter.\n"
    )
    assert "| 1 |" in capsys.readouterr().out


# ---- paper.py ------------------------------------------------------------------------------------


@pytest.fixture
def paper(script):
    return script("study.paper")


def test_rows_of_the_comparison_have_a_share_of_the_published_lengths(paper):
    rows = {}
    for family in paper.FAMILIES:
        rows |= paper.list_rows("W4A4", family, Fraction(1, 4))
    published = ["brecq", "brecq_gac", "brecq_gac_ofa", "qdrop", "qdrop_gac", "qdrop_gac_ofa"]
    assert list(rows) == [*(x + end for x in published for end in ("", "_grids")), "our_BIQ"]
    assert "model.qconfig.placement" not in rows["qdrop"]["options"]
    assert rows["qdrop_gac_ofa_grids"]["start"] == "qdrop_grids"
    for name in ("qdrop_grids", "our_BIQ"):
        options = rows[name]["options"]
        assert (options["data.steps_per_epoch"], options["data.batch_size"]) == (5000, 2)
        assert options["model.qconfig.weight_grid"] == "affine"
    options = rows["qdrop_gac"]["options"]
    assert (options["trainer.max_epochs"], options["data.batch_size"]) == (14, 1)


def test_table_has_the_papers_figures_beside_the_measured(paper):
    cost = Cost(9.0, 0.0, 5e8)
    fidelity = Fidelity(0.5, 0.25)
    rows = [
        ResultRow("float", "W32A32", "", METRICS, Cost(16.0, 0.0, 4e9), method="float"),
        ResultRow("QDrop", "W4A4", "paper", METRICS, cost, fidelity, method="qdrop"),
    ]
    table = paper.paper_table(rows)
    assert "| float | W32A32 |  | 4.00 | 16.00 | 1.00 |" in table
    # 16 MB times 4/32, as the paper counts.
    assert "| QDrop | W4A4 | paper | 0.50 | 2.00 | 1.00 |" in table
    assert table.strip().endswith("| 5.00 | 0.50 | 24.36 | 18.02 | 4.70 |")


@pytest.mark.usefixtures("_tiny_for_rvm", "_coarse_ranges", "_no_report")
def test_a_family_runs_on_the_given_data_and_stands_in_the_table(script, tmp_path, monkeypatch):
    def run(command, **_):
        return subprocess.CompletedProcess(command, execute("", *command[3:]))

    layouts.write_foregrounds(tmp_path / "data/people")
    layouts.write_backgrounds(tmp_path / "data/backgrounds")
    layouts.write_evaluation(tmp_path / "data/evaluation")
    line = f"--root {tmp_path}/data --scale 1/20000 --bits W8A8 --size 32x48 --num_sequences 2"
    paper = script("study.paper", f"{line} --output {tmp_path}")
    list_rows = paper.list_rows
    kept = ("qdrop", "qdrop_gac_ofa")
    monkeypatch.setattr(paper, "list_rows", lambda *x: {name: list_rows(*x)[name] for name in kept})
    monkeypatch.setattr(paper, "FAMILIES", ("qdrop",))
    monkeypatch.setattr(paper, "subprocess", SimpleNamespace(run=run))
    paper.main()
    table = (tmp_path / "1-20000-0" / "table.md").read_text()
    assert table.startswith("Scale 1/20000, 2 calibration sequences of 2 frames of 48×32 pixels.")
    assert table.count("| float |") == 1
    assert "| QDrop + GAC + OFA | W8A8 | paper |" in table
    biq, gac = read_finished_run(tmp_path / "1-20000-0/w8a8-qdrop").fits.values()
    assert (biq.settings["fit"]["rounding"], biq.settings["fit"]["drop_prob"]) == ("adaround", 0.5)
    assert gac.settings["fit"]["authors_code"]
    assert gac.settings["content"] == biq.settings["content"]
