"""Tests that external text is printed verbatim, without Rich markup, and of quoted commands."""

import ast
import json
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import ptq4vm
from ptq4vm.pipeline.report.tables import render_table
from ptq4vm.results.rows import Fidelity, ResultRow
from ptq4vm.utils.terminal import format_command, plain_console

NAMES = ("a[/b]c", "[red]x[/red]", ":warning:", "back\\")
SOURCES = sorted(Path(ptq4vm.__file__).parent.rglob("*.py"))


def test_a_plain_console_prints_markup_as_it_is(capsys):
    for name in NAMES:
        plain_console().print(name, style="bold")
        plain_console(stderr=True).print(name)
    for output in capsys.readouterr():
        assert output.split() == list(NAMES)


def test_tables_show_headings_titles_and_cells_as_they_are(capsys):
    rows = [ResultRow(name, name, name, {name: 1.0}, fidelity=Fidelity(2.0, 2.0)) for name in NAMES]
    for name in NAMES:
        render_table(rows, title=name)
    output = capsys.readouterr().out
    assert all(output.count(name) >= 4 for name in NAMES)


def test_consoles_are_made_in_one_place():
    calls = set()
    for path in SOURCES:
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
                calls.add((path.name, node.func.id))
    assert {file for file, name in calls if name.endswith("Console")} == {"terminal.py"}


def test_the_shell_of_this_system_passes_on_the_words_of_a_formatted_command():
    words = [
        "clips\\a.mp4",
        "José 结果",
        "a&b (1)",
        "it's",
        "a b\\",
        'say "a"',
        "#ff0000",
        "a,b",
        "",
    ]
    script = "import json, sys; print(json.dumps(sys.argv[1:]))"
    command = format_command(sys.executable, "-c", script, *words)
    assert json.loads(subprocess.check_output(command, shell=True)) == words


@pytest.mark.parametrize(
    ("word", "in_cmd", "in_powershell"),
    [
        ("C:\\clips\\é.mp4", "C:\\clips\\é.mp4", "C:\\clips\\é.mp4"),
        ("my clips\\", '"my clips\\\\"', '"my clips\\\\"'),
        ("a;b", '"a;b"', '"a;b"'),
        ("it's $5", '"it\'s $5"', "'it''s $5'"),
    ],
)
def test_words_are_quoted_for_cmd_and_powershell(monkeypatch, word, in_cmd, in_powershell):
    monkeypatch.setattr("ptq4vm.utils.terminal.sys", SimpleNamespace(platform="win32"))
    monkeypatch.setenv("PROMPT", "$P$G")
    assert format_command("ptq4vm", word) == f"ptq4vm {in_cmd}"
    monkeypatch.delenv("PROMPT")
    assert format_command("ptq4vm", word) == f"ptq4vm {in_powershell}"


def test_a_name_sends_no_escape_sequence(capsys):
    plain_console().print("clip\x1b[2J.mp4")
    assert capsys.readouterr().out == "clip [2J.mp4\n"
