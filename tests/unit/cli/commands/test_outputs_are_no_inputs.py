"""Commands refuse to replace the user's files, before they open a model."""

from pathlib import Path

import pytest

from ptq4vm import cli

FILES = ("run/run.json", "run/w8a8/quantized.safetensors", "own.pth", "sensitivity.png")


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("export own.pth --size 32x48 --out ./own.pth", "own.pth is an input"),
        (f"export run --size 32x48 --out {FILES[1]}", "quantized.safetensors is an input"),
        ("benchmark run@pytorch --size 32x48 --json run/run.json", "run.json is an input"),
        ("compare run --json run/run.json", "run.json is an input"),
        ("compare run --csv table --latex table", "two outputs"),
        ("evaluate run --data clips --weights own.pth --json own.pth", "own.pth is an input"),
        ("evaluate run --data clips --json own.pth", "--overwrite"),
        ("export run --size 32x48 --out own.pth", "--overwrite"),
        ("benchmark run@pytorch --size 32x48 --json own.pth", "--overwrite"),
        ("sensitivity rvm_mobilenetv3 --output .", "sensitivity.png would be replaced"),
        ("adapt run clip.mp4 --steps 1000000000000", "steps"),
    ],
)
def test_a_command_is_refused_at_once(tmp_path, monkeypatch, capsys, line, problem):
    monkeypatch.chdir(tmp_path)
    Path("run/w8a8").mkdir(parents=True)
    for name in FILES:
        Path(name).write_text("{}")
    assert cli.main(line.split()) == 2
    assert problem in capsys.readouterr().err
    assert all(Path(name).read_text() == "{}" for name in FILES)
