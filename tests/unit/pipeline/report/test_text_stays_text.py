"""Tests that names become no formulas or markup in tables, and that paths stay private."""

import csv
import shlex
from pathlib import Path

import pytest

from ptq4vm.pipeline.report.averages import AverageRow, csv_table, latex_table
from ptq4vm.pipeline.report.private_paths import PathShortener
from ptq4vm.results.cells import escape_csv, unescape_csv


def row(name, **settings):
    return AverageRow("runs", name, "W8A8", 1, {"mad": -1.5}, {}, settings)


@pytest.mark.parametrize("name", ["=1+1", "+a", "-take 2", "@x", " =1", "\t1", "'=1", "'a", "a=b"])
def test_names_in_csv_are_no_formulas_and_are_read_back(name):
    cell = escape_csv(name)
    assert not cell.lstrip(" ").startswith(tuple("=+-@\t"))
    assert unescape_csv(cell) == name


def test_a_csv_table_escapes_text_but_not_numbers():
    (line,) = csv.DictReader(csv_table([row("=A1", shift=-2, note="@x\r=1")]).splitlines())
    cells = [line[key] for key in ("method", "shift", "note", "mad")]
    assert cells == ["'=A1", "-2", "'@x =1", "-1.5"]


def test_latex_runs_no_command_of_a_name():
    text = latex_table([row(r"a \pm \input{x}"), row("[b]\n\nc")])
    assert r"a \textbackslash{}pm \textbackslash{}input\{x\} &" in text
    assert "\n{[}b]  c &" in text


@pytest.mark.parametrize("table", [csv_table, latex_table])
def test_tables_tell_folders_apart_without_their_paths(table):
    text = table([row("x", root=f"/home/ann/Big Client/{day}/clips") for day in "ab"])
    assert "a/clips" in text
    assert "b/clips" in text
    assert "Client" not in text


def test_paths_are_shortened_in_commands_and_sentences(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    clips, run = "/home/ann/Bob's film/clips", Path.cwd() / "runs/a"
    command = shlex.join(["ptq4vm", "quantize", f"--data={clips}", "--output", str(run)])
    shorten = PathShortener({"command": command})
    assert shlex.split(shorten(command))[2:] == ["--data=clips", "--output", "runs/a"]
    assert shorten(f"Can't read {clips}/a.mp4 or /mnt/b.mp4.") == "Can't read clips/a.mp4 or b.mp4."
    assert shorten({"weights": [r"C:\Users\ann\w.pth"]}) == {"weights": ["w.pth"]}
    monkeypatch.setenv("HOME", "/home/ann")
    twins = ["/home/ann/clips", "/mnt/clips"]
    assert PathShortener(twins)(twins) == ["~/clips", "mnt/clips"]
    for text in ("1/200", "a / b", "runs/a/b", "https://example.org/a/b"):
        assert shorten(text) == text
