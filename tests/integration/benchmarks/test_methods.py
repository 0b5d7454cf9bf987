"""Tests of the scripts in benchmarks/ that compare methods, without their runs."""

import json
import subprocess
from dataclasses import fields
from pathlib import Path

import pytest
import yaml

from ptq4vm.phases import BlockReconstructionSettings, GACSettings
from ptq4vm.pipeline import Method, QuantizeSettings
from ptq4vm.quantizers import QConfig
from ptq4vm.recipes import find_recipe, read_recipe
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


# ---- results.py ----------------------------------------------------------------------------------


@pytest.fixture
def results(script):
    return script("results")


def test_known_methods_inherit_no_option_of_a_recipe(results):
    names = {option.name for option in fields(BlockReconstructionSettings)}
    for row in results.METHODS.values():
        assert set(row["options"]) == names, row["title"]


def test_known_methods_are_what_their_papers_describe(results):
    settings = settings_of({**read_recipe(find_recipe("w4a4")), "rows": results.METHODS})
    options = {name: settings.options(row) for name, row in settings.methods.items()}
    learned = {
        name: (method.granularity, method.learn_rounding, method.learn_scales, method.drop_prob)
        for name, method in options.items()
    }
    assert learned["rtn"][1:3] == (False, False)
    assert learned["adaround"] == ("layer", True, False, 0.0)
    assert learned["brecq"] == ("block", True, True, 0.0)
    assert learned["qdrop"] == ("block", True, True, 0.5)
    solver = options.pop("solver")
    assert (solver.solves, solver.rounding_lr, solver.learn_scales) == (True, 0, False)
    for name in options:
        method = options[name]
        assert (method.rounding, method.scale_inputs, method.affine_lr) == ("adaround", False, 0)


@pytest.fixture
def runs(monkeypatch):
    """Stand in for runs, whose last row is as far from float as the seed says; return configs."""
    configs = []

    def write(row, **clips):
        row.parent.mkdir(parents=True, exist_ok=True)
        values = {
            name: {"mad_to_float": [mad, *[mad / 2] * 7], "dtssd_to_float": [0.0, *[2.0] * 7]}
            for name, mad in clips.items()
        }
        row.with_suffix(".frames.json").write_text(json.dumps(values))

    def quantize(config, output, jobs=1, program=None):
        configs.append(config)
        if program:
            for name in config["peers"]:
                write(output / name, one=4.0, two=4.0)
            return output
        write(output / "noise", one=1.0, two=4.0)
        for name in config["rows"]:
            write(output / config["bits"][0].lower() / name, one=2.0, two=8.0)
        write(output / config["bits"][0].lower() / name, one=2.0, two=2.0 * config["data"]["seed"])
        rows = [ResultRow("BIQ", "W8A8", "deploy", {}, Cost(4.0))]
        write_metrics(output / "metrics.json", rows, {})
        return output

    monkeypatch.setattr("common.quantize", quantize)
    return configs


def test_the_table_of_recipes_has_all_seeds_that_ran(script, tmp_path, runs, capsys):
    line = f"--root data --methods --seeds 1 --output {tmp_path}/runs --recipes"
    for more in ("w8a8 w4a4 --seed 2", "w4a4 --seed 3"):
        script("results", f"{line} {more}").main()
    assert [config["data"]["seed"] for config in runs] == [2, 2, 3]
    assert all(config["data"]["held_out"] for config in runs)
    assert capsys.readouterr().out.endswith(
        "| recipe | first frame | settled frames | flicker | MB | settled, by seed |\n"
        "| --- | ---: | ---: | ---: | ---: | ---: |\n"
        "| `w8a8` | 1.41 | 1.41 | 1.00 | 4.00 |  |\n"
        "| `w4a4` | 1.57 | 1.57 | 1.00 | 4.00 | 1.41–1.73 |\n\n"
    ), "√(2 · 2 seed / 4)"
    script("results", f"{line} w4a4 --seed 2 --scale 1/50").main()
    assert (runs[-1]["scale"], runs[-1]["data"]["num_sequences"]) == ("1/50", 2)
    assert "`w8a8`" not in capsys.readouterr().out, "a trial has its own table"


def test_one_row_has_no_retraining(script, tmp_path, runs, capsys):
    line = f"--root data --methods --seed 1 --seeds 1 --output {tmp_path}/runs"
    script("results", f"{line} --recipes w4a4_not_retrained w4a4").main()
    assert sorted(config["block_reconstruction"]["retrain_factor"] for config in runs) == [0, 31]
    assert "| `w4a4` without retraining |" in capsys.readouterr().out


def test_recipes_are_scored_on_the_folder_held_out(script, tmp_path, runs):
    (tmp_path / "held_out").mkdir()
    line = f"--root {tmp_path} --methods --recipes w4a4 --seed 1 --output {tmp_path}/runs"
    script("results", line).main()
    assert sorted(config["data"]["seed"] for config in runs) == [1, 2, 3]
    for config in runs:
        assert config["data"]["evaluation"] == "held_out"
        assert "held_out" not in config["data"], "all other clips are calibrated on"


def test_methods_are_compared_on_equal_terms(script, tmp_path, runs, capsys):
    line = "--root data --recipes --methods w8a8 w4a8 --seed 2 --seeds 2 --output"
    script("results", f"{line} {tmp_path}/runs").main()
    tools = [config for config in runs if "peers" in config]
    methods = [config for config in runs if "peers" not in config]
    assert {config["block_steps"] for config in methods} == {50}
    assert {config["data"]["num_sequences"] for config in methods} == {16}
    assert sorted(config["data"]["seed"] for config in methods) == [2, 2, 3, 3]
    assert sorted(config["data"]["seed"] for config in tools) == [2, 3], "at 8 bits alone"
    method_data = [config["data"] for config in methods]
    assert all(config["data"] in method_data for config in tools)
    table, _ = capsys.readouterr().out.split("W4A8:")
    assert "| method | first frame | settled frames | flicker | settled, by seed |\n" in table
    for title in ("round to nearest", "QDrop", "NNCF"):
        assert f"| {title} | 2.00 | 2.00 | 1.00 |" in table
    assert "| ours | 1.57 | 1.57 | 1.00 | 1.41–1.73 |" in table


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
    return script("paper")


@pytest.mark.parametrize("bits", ["W8A8", "W4A8", "W4A4"])
def test_rows_of_the_comparison(paper, bits):
    rows = {}
    for family in paper.FAMILIES:
        config = paper.configuration(bits, family)
        rows |= settings_of(config).methods
        assert config["data"]["num_sequences"] * config["data"]["seq_length"] == 256
    published = ["brecq", "brecq_gac", "brecq_gac_ofa", "qdrop", "qdrop_gac", "qdrop_gac_ofa"]
    ours = ["ours_biq", "ours_ofa"] if bits == "W4A4" else ["ours_biq"]
    expected = []
    for name in published:
        expected += [name, f"{name}_grids"]
    assert list(rows) == expected + ours
    assert not rows["qdrop"].qconfig
    assert rows["qdrop_grids"].qconfig["placement"] == "deploy"
    assert rows["qdrop_gac_ofa_grids"].start == "qdrop_grids"
    assert rows["qdrop_gac_ofa_grids"].options == {"flow_weight": 0.05}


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
    paper = script("paper", line)
    monkeypatch.setattr("common.subprocess.run", run)
    paper.main()
    assert len(configs) == 2
    for config in configs:
        assert config["data"]["height"] == 64
        assert config["data"]["root"] == "data"
    table = (tmp_path / "1-100-0" / "table.md").read_text()
    assert table.startswith("Scale 1/100, 8 calibration sequences of 2 frames of 96×64 pixels.")
    assert table.count("| float |") == 1
    assert "| QDrop + GAC + OFA | W8A8 | paper |" in table
