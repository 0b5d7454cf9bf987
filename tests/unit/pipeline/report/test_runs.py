import io
import json
import subprocess
import sys

import pytest
from folders import write_run
from jobs import refused
from rich.console import Console

from ptq4vm import cli
from ptq4vm.errors import PTQ4VMError
from ptq4vm.pipeline.report.comparison import compare_runs, list_runs
from ptq4vm.results.run_folder import read_run, values_by_frame


def shown(function, *args):
    console = Console(file=io.StringIO(), width=160, color_system=None)
    function(*args, console)
    return console.file.getvalue()


def test_the_last_row_of_each_of_the_bits_is_final(tmp_path):
    run = read_run(write_run(tmp_path / "run"))
    assert [(bits, row.name, row.metrics["mad"]) for bits, row in run.final.items()] == [
        ("W8A8", "BIQ + <GAC>", 7.0), ("W4A8", "BIQ + <GAC>", 9.0)
    ]  # fmt: skip
    assert run.when == "2026-01-02 03:04"


def test_the_list_has_every_run_and_tells_its_state(tmp_path):
    write_run(tmp_path / "deep" / "one")
    write_run(tmp_path / "two", finished=False)
    (write_run(tmp_path / "bad") / "metrics.json").write_text('{"rows": [')
    (write_run(tmp_path / "odd") / "settings.json").write_text("[]")
    lines = shown(list_runs, tmp_path).splitlines()
    eight_bits, four_bits, unfinished = (
        line.split() for line in lines if "rvm_mobilenetv3" in line
    )
    figures = "W8A8 7.00 3.50 2.00 3.90 2026-01-02 03:04 finished"
    assert " ".join(eight_bits) == f"deep/one rvm_mobilenetv3 {figures}"
    assert four_bits[2:4] == ["W4A8", "9.00"]
    figures = "W8A8 W4A8 – – – – 2026-01-02 03:04 unfinished"
    assert " ".join(unfinished) == f"two rvm_mobilenetv3 {figures}"
    damaged = [line for line in lines if line.startswith("damaged")]
    assert len(damaged) == 2
    assert "metrics.json" in damaged[0]
    assert "settings.json" in damaged[1]


def test_runs_stand_side_by_side(tmp_path):
    runs = [
        read_run(write_run(tmp_path / "a", mad=5.0, block_steps=8)),
        read_run(write_run(tmp_path / "b", mad=6.0, block_steps=9)),
    ]
    lines = [line.split() for line in shown(compare_runs, runs).splitlines()]
    assert ["MAD", "×10³", "7.00", "9.00", "8.00", "10.00"] in lines
    assert ["block_steps", "8", "9"] in lines
    assert ["float", "W32A32", "5.00", "2.50", "0.00", "6.00", "3.00", "0.00"] in lines


def test_a_row_that_one_run_lacks_is_empty_there(tmp_path):
    runs = [
        read_run(write_run(tmp_path / "a", ["W8A8"])),
        read_run(write_run(tmp_path / "b", ["W4A4"])),
    ]
    lines = [line.split() for line in shown(compare_runs, runs).splitlines()]
    assert ["BIQ", "W4A4", "–", "6.00", "3.00", "1.00"] in lines


def test_comparison_as_a_user_calls_it(tmp_path, capsys):
    runs = [str(write_run(tmp_path / where / "run")) for where in ("a", "b")]
    assert cli.main(["compare", *runs, "--json", str(tmp_path / "both.json")]) == 0
    content = json.loads((tmp_path / "both.json").read_text())
    assert [run["folder"] for run in content["runs"]] == ["a/run", "b/run"]
    assert content["runs"][0]["final"]["W4A8"]["metrics"]["mad"] == 9.0
    assert content["differing"] == []
    assert cli.main(["runs", str(tmp_path)]) == 0
    assert "finished" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("metrics", None, "no metrics.json"),
        ("metrics", {"rows": [{"name": "float"}]}, "nothing for 0.bits"),
        ("run", "{", "as JSON"),
        ("run", {"starts": [{"time": "2026-01-02", "versions": []}]}, "for starts.0.versions"),
        ("run", {"mask": "some"}, "for mask"),
        ("settings", None, "not a run folder"),
        ("settings", {"data": {"root": []}}, "for data."),
        ("settings", {"rows": {"biq": {}}}, "nothing for rows.biq.title"),
        (
            "settings",
            {"rows": {"../x": {"title": "BIQ"}}},
            "settings.json is damaged: it has '../x'",
        ),
        ("settings", {"bits": []}, "settings.json is damaged"),
        ("settings", {"bits": ["../../W4A4"]}, "settings.json is damaged"),
    ],
)
def test_a_damaged_folder_is_told_in_a_line(tmp_path, capsys, name, content, message):
    """Remove a file, write another text, or change its values."""
    run = write_run(tmp_path / "run")
    path = run / f"{name}.json"
    if content is None:
        path.unlink()
    elif isinstance(content, str):
        path.write_text(content)
    else:
        path.write_text(json.dumps(json.loads(path.read_text()) | content))
    for command in ("compare", "report"):
        assert message in refused(capsys, command, run)


@pytest.mark.parametrize(("places", "message"), [({"biq": ""}, "not a run"), ({}, "not finished")])
def test_an_index_without_a_fit_is_told_in_a_line(tmp_path, capsys, places, message):
    index = {"rows": {"W8A8": ["biq"]}, "fits": {"W8A8": places}}
    (tmp_path / "fits.json").write_text(json.dumps(index))
    assert message in refused(capsys, "report", tmp_path)


def test_integers_too_large_for_a_float_are_read_as_infinite(tmp_path):
    (tmp_path / "fit.frames.json").write_text(json.dumps({"clip": {"mad": [1, 10**400]}}))
    assert values_by_frame(tmp_path / "fit") == {"clip": {"mad": [1.0, float("inf")]}}


def test_a_report_is_made_of_the_quantized_network(tmp_path, capsys):
    assert "quantized checkpoint" in refused(capsys, "report", write_run(tmp_path))


def test_nothing_to_list_is_told(tmp_path):
    with pytest.raises(PTQ4VMError, match="no runs"):
        list_runs(tmp_path)


def test_names_are_shown_as_they_are(tmp_path, capsys):
    names = ("a[/b]c", "[red]x[/red] :warning:")
    runs = [str(write_run(tmp_path / name.replace("/", "∕"), ["W8A8"])) for name in names]
    strange = tmp_path / "a[" / "b]c"
    write_run(strange, ["W8A8"])
    content = json.loads((strange / "metrics.json").read_text())
    content["rows"][1] |= {"name": "[/x]", "bits": "[/y]", "extra": {"[/z]": 1.0, ":warning:": 2.0}}
    (strange / "metrics.json").write_text(json.dumps(content))
    assert cli.main(["runs", str(tmp_path)]) == 0
    assert cli.main(["compare", *runs, str(strange)]) == 0
    output = capsys.readouterr().out
    for name in ("a[∕b]c", ":warning:", "[/x]"):
        assert name in output, name
    assert cli.main(["report", str(tmp_path / "a[" / "no[/b]c")]) == 2
    assert "no[/b]c" in "".join(capsys.readouterr().err.split())


@pytest.mark.parametrize(
    ("command", "status"), [("runs .", 0), ("compare a b", 0), ("report c", 2)]
)
@pytest.mark.slow
def test_run_folders_are_read_and_refused_without_pytorch(tmp_path, command, status):
    for name in ("a", "b", "c"):
        write_run(tmp_path / name, finished=name != "c")
    script = (
        "import sys; from ptq4vm import cli; status = cli.main(sys.argv[1:]); "
        "sys.exit(status if {'torch', 'lightning'}.isdisjoint(sys.modules) else 9)"
    )
    words = [sys.executable, "-c", script, *command.split()]
    process = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert process.returncode == status, process.stderr


def test_settings_are_compared_as_the_target_has_changed_them(tmp_path):
    runs = []
    for name, granularity in (("a", "per_tensor"), ("b", "per_channel")):
        folder = write_run(tmp_path / name, ["W8A8"])
        record = json.loads((folder / "run.json").read_text())
        record["qconfig"] = {"depthwise_granularity": granularity}
        (folder / "run.json").write_text(json.dumps(record))
        runs.append(read_run(folder))
    lines = [line.split() for line in shown(compare_runs, runs).splitlines()]
    assert ["qconfig.depthwise_granularity", "per_tensor", "per_channel"] in lines
