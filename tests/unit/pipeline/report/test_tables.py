import io
import json
from pathlib import Path

import numpy as np
import pytest
import torch
from rich.console import Console

from ptq4vm.errors import PTQ4VMError
from ptq4vm.pipeline.report.tables import beside_noise, render_table, table_cells
from ptq4vm.results.rows import Cost, Fidelity, ResultRow, Scores, read_rows, write_metrics

FLOAT = ResultRow(
    "float", "W32A32", "", {"mad": 6.08, "mse": 1.47, "dtssd": 1.36}, Cost(14.5), method="float"
)
LOW = ResultRow(
    "biq [draft]|x",
    "W4A4",
    "runtime",
    {"mad": 20.81, "mse": 11.17, "dtssd": 3.77},
    Cost(1.81, 2.4e9, 0.57e9),
    Fidelity(0.0123, 0.5),
)


def render(rows, width, **options):
    console = Console(file=io.StringIO(), width=width, color_system=None)
    render_table(rows, console, **options)
    return console.file.getvalue()


def as_text(rows, noise=None):
    headings, body = table_cells(rows, noise)
    return "\n".join(f"| {' | '.join(line)} |" for line in [headings, *body])


def test_cells():
    assert as_text([FLOAT, LOW]).splitlines() == [
        "| name | bits | placement | MAD ×10³ | MSE ×10³ | dtSSD ×10² | MB | eff. GFLOPs "
        "| bit ops ×10⁹ | MAD to float | dtSSD to float |",
        "| float | W32A32 | – | 6.08 | 1.47 | 1.36 | 14.50 | – | – | – | – |",
        "| biq [draft]|x | W4A4 | runtime | 20.81 (×3.42) | 11.17 | 3.77 (×2.77) | 1.81 "
        "| 0.57 | 2.40 | 0.012 | 0.50 |",
    ]


def test_distances_to_float_stand_beside_those_by_camera_noise():
    rows = [FLOAT._replace(fidelity=Fidelity(0.0, 0.0)), LOW._replace(plan="W4A4", noise_ratio=0.5)]
    noise = Scores({}, Fidelity(0.0246, 0.25), None)
    headings, float_row, low = as_text(rows, noise).splitlines()
    assert headings.endswith("| MAD to float, ×noise | dtSSD to float |")
    assert float_row.endswith("| 0.00 | 0.00 |")
    assert low.endswith("| 0.012 (×0.50) | 0.50 |")
    assert "0.50 times" in beside_noise(rows, noise)
    rows += [LOW._replace(plan="W8A8", fidelity=Fidelity(0.246, 0.5), noise_ratio=10.0)]
    text = " ".join(render(rows, 80, noise=noise).split())
    assert "0.50 times (W4A4) and 10.00 times (W8A8) as much as camera noise" in text
    rows = [row._replace(noise_ratio=None) for row in rows]
    for unknown in (None, Scores({}, None, None), Scores({}, Fidelity(0.0, 0.0), None)):
        assert as_text(rows, unknown) == as_text(rows)


def test_no_ratio_without_a_float_row_or_against_zero():
    assert "×3" not in as_text([LOW])
    assert "(×" not in as_text([FLOAT._replace(metrics={"mad": 0.0}), LOW])
    diverged = LOW._replace(metrics={"mad": float("nan"), "mse": 1, "dtssd": 1})
    assert "| nan | 1.00 |" in as_text([FLOAT, diverged])


def test_terminal_of_80_columns_shows_every_number():
    text = render([FLOAT, LOW], 80)
    assert max(map(len, text.splitlines())) <= 80
    numbers = "6.08 1.47 1.36 14.50 20.81 (×3.42) 3.77 (×2.77) 2.40 0.012"
    assert all(number in text for number in numbers.split())
    assert "[draft]" in render([LOW], 200)


def test_terminal_of_80_columns_breaks_no_words():
    cost = Cost(1.81, 2.4e9, 0.57e9, 6.29, 28.71)
    metrics = {**LOW.metrics, "grad": 1.0, "conn": 1.0}
    row = LOW._replace(name="BIQ + GAC", cost=cost, held_out=LOW.fidelity, metrics=metrics)
    for noise in (None, Scores({}, LOW.fidelity, LOW.fidelity)):
        text = render([FLOAT, row], 80, noise=noise)
        assert text.count("GAC") == text.count("W32A32") == 2
        assert "minutes" in text


def test_bad_rows():
    for rows, message in (([], "at least one row"), ([FLOAT, FLOAT], "2 rows are of the float")):
        with pytest.raises(PTQ4VMError, match=message):
            as_text(rows)


def test_metrics_file(tmp_path):
    path = tmp_path / "new" / "metrics.json"
    meta = {"seed": torch.tensor(3), "share": np.float32(0.5), "data": Path("clips")}
    odd = LOW._replace(metrics={"mad": float("inf"), "mse": torch.tensor([11.0])})
    write_metrics(path, [FLOAT, odd], {**meta, "sizes": (512, 288)})
    content = json.loads(path.read_text(encoding="utf-8"))
    assert content["meta"] == {"seed": 3, "share": 0.5, "data": "clips", "sizes": [512, 288]}
    assert [row["name"] for row in content["rows"]] == ["float", "biq [draft]|x"]
    assert content["rows"][0]["metrics"] == FLOAT.metrics
    assert content["rows"][1]["metrics"] == {"mad": None, "mse": 11.0}
    assert content["rows"][1]["fidelity"] == {"mad": 0.0123, "dtssd": 0.5}
    assert read_rows(path)[0] == FLOAT
    assert [file.name for file in path.parent.iterdir()] == ["metrics.json"]


def test_metrics_file_is_whole_or_untouched(tmp_path):
    path = tmp_path / "metrics.json"
    write_metrics(path, [FLOAT], {})
    before = path.read_text()
    with pytest.raises(TypeError):
        write_metrics(path, [LOW], {"model": object()})
    with pytest.raises(PTQ4VMError, match="Can't write"):
        write_metrics(path / "below", [FLOAT], {})
    assert path.read_text() == before
    assert [file.name for file in tmp_path.iterdir()] == ["metrics.json"]
