"""Tests of differences between methods, paired by seed."""

import numpy as np
import pytest
from scipy.stats import ttest_rel

from ptq4vm.pipeline.report.paired import pair_rows, paired_tables
from ptq4vm.results.clip_change import Change, paired_change
from ptq4vm.results.rows import Fidelity, ResultRow
from ptq4vm.results.run_folder import RunFolder


def test_the_interval_is_that_of_a_paired_t_test_on_logarithms():
    scores, baselines = [1.7, 2.6, 3.1, 1.2], [2.0, 3.5, 3.3, 1.6]
    interval = ttest_rel(np.log(scores), np.log(baselines)).confidence_interval()
    change = paired_change(scores, baselines)
    assert (change.low, change.high) == pytest.approx(np.expm1(interval))


def test_small_changes_keep_their_signs_and_digits():
    assert str(Change(0.00174, -0.0022, 0.0057)) == "+0.17 (-0.22 to +0.57)"
    assert str(Change(0.11, -0.004, 0.24)) == "+11.0 (-0.4 to +24.0)"


def make_run(difficulty):
    methods = {"biq": {}, "gac": {"start": "biq"}, "ofa": {"start": "biq"}}
    rows = [
        ResultRow(name, "W4A4", "deploy", {}, fidelity=Fidelity(difficulty * share, 0.0))
        for name, share in zip(methods, (1.0, 0.8, 0.4), strict=True)
    ]
    rows = [row._replace(method=row.name, plan="W4A4") for row in rows]
    return RunFolder(None, {"rows": methods}, {}, tuple(rows))


def test_a_method_is_compared_with_its_start_and_its_sibling():
    headings, body = paired_tables(pair_rows([make_run(1.0), make_run(5.0)]))["evaluation clips"]
    column = headings.index("MAD to float")
    assert [(cells[0], cells[1], cells[column]) for cells in body] == [
        ("gac", "biq", "-20 (-20 to -20)"),
        ("ofa", "biq", "-60 (-60 to -60)"),
        ("ofa", "gac", "-50 (-50 to -50)"),
    ]
    _, body = paired_tables(pair_rows([make_run(1.0)]))["evaluation clips"]
    assert [cells[column] for cells in body] == ["-20", "-60", "-50"]
