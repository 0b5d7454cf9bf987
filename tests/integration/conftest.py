import importlib
import sys
from pathlib import Path

import pytest


@pytest.fixture
def script(monkeypatch):
    """Return a function that imports a script of benchmarks/ and gives it a command line."""
    monkeypatch.syspath_prepend(str(Path(__file__).parents[2]))

    def load(name, line=""):
        monkeypatch.setattr("sys.argv", [name, *line.split()])
        return importlib.import_module(f"benchmarks.{name}")

    yield load
    for name in [name for name in sys.modules if name.partition(".")[0] == "benchmarks"]:
        del sys.modules[name]


@pytest.fixture
def document(script, tmp_path, monkeypatch):
    """Return a function that makes a document with a table, which scripts replace."""
    monkeypatch.setattr("benchmarks.common.DOCUMENTS", tmp_path)

    def make(name, table):
        path = tmp_path / name
        path.write_text(f"Before.\n\n<!-- table {table} -->\nold\n<!-- end {table} -->\n\nAfter.\n")
        return path

    return make
