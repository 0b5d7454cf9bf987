"""Tests of the scripts in benchmarks/ that compare methods, without their runs."""

import subprocess
from pathlib import Path

import pytest
import yaml

from ptq4vm.phases import BlockReconstructionSettings, GACSettings
from ptq4vm.pipeline import Method, QuantizeSettings
from ptq4vm.quantizers import QConfig
from ptq4vm.reporting.results import Cost, Fidelity, ResultRow, write_metrics

METRICS = {"mad": 1.0, "mse": 2.0, "grad": 3.0, "conn": 4.0, "dtssd": 5.0}


def settings_of(config):
    return QuantizeSettings(
        bits=tuple(config["bits"]),
        rows={name: Method(**row) for name, row in config["rows"].items()},
        target=config.get("target"),
        qconfig=QConfig(**config.get("qconfig", {})),
        block_reconstruction=BlockReconstructionSettings(**config.get("block_reconstruction", {})),
        gac=GACSettings(**config.get("gac", {})),
    )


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


@pytest.mark.parametrize("bits", ["W8A8", "W4A8", "W4A4"])
def test_rows_of_the_comparison(paper, bits):
    rows = {}
    for family in paper.FAMILIES:
        config = paper.configuration(bits, family)
        rows |= settings_of(config).methods
        assert config["data"]["num_sequences"] * config["data"]["seq_length"] == 256
    published = ["brecq", "brecq_gac", "brecq_gac_ofa", "qdrop", "qdrop_gac", "qdrop_gac_ofa"]
    expected = []
    for name in published:
        expected += [name, f"{name}_grids"]
    assert list(rows) == [*expected, "ours_biq"]
    assert not rows["qdrop"].qconfig
    assert rows["qdrop_grids"].qconfig["placement"] == "deploy"
    assert rows["qdrop_gac_ofa_grids"].start == "qdrop_grids"
    assert rows["qdrop_gac_ofa_grids"].options == {"flow_weight": 0.05}


@pytest.mark.parametrize(("bits", "grid"), [("W8A8", "symmetric"), ("W4A4", "affine")])
def test_our_rows_have_our_method_and_the_baselines_keep_theirs(paper, bits, grid):
    settings = settings_of(paper.configuration(bits, "qdrop"))
    ours, baseline = settings.methods["ours_biq"], settings.methods["qdrop_grids"]
    assert ours.qconfig["weight_grid"] == baseline.qconfig["weight_grid"] == grid
    ours, baseline = settings.options(ours), settings.options(baseline)
    assert (ours.rounding, ours.scale_inputs, ours.drop_prob) == ("solved", True, 0)
    assert ours.retrain_factor == (31 if bits == "W4A4" else None)
    assert (baseline.rounding, baseline.scale_inputs, baseline.drop_prob) == (
        "adaround",
        False,
        0.5,
    )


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


def test_families_run_with_the_given_data_and_stand_in_one_table(script, tmp_path, monkeypatch):
    configs = []

    def run(command, stdout, **_):
        config_path = Path(command[command.index("--config") + 1])
        output = Path(command[command.index("--output") + 1])
        config = yaml.safe_load(config_path.read_text())
        configs.append(config)
        rows = [ResultRow("float", "W32A32", "", METRICS, Cost(16.0, 0.0, 4e9), method="float")]
        for name, row in config["rows"].items():
            rows.append(ResultRow(row["title"], "W8A8", "paper", METRICS, Cost(), method=name))
        write_metrics(output / "metrics.json", rows, {})
        return subprocess.CompletedProcess(command, 0)

    line = f"--root data --scale 1/100 --bits W8A8 --size 64x96 --output {tmp_path}"
    paper = script("study.paper", line)
    monkeypatch.setattr("benchmarks.common.subprocess.run", run)
    paper.main()
    assert len(configs) == 2
    for config in configs:
        assert config["data"]["height"] == 64
        assert config["data"]["root"] == "data"
    table = (tmp_path / "1-100-0" / "table.md").read_text()
    assert table.startswith("Scale 1/100, 8 calibration sequences of 2 frames of 96×64 pixels.")
    assert table.count("| float |") == 1
    assert "| QDrop + GAC + OFA | W8A8 | paper |" in table
