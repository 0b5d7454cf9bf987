"""Digests of custom classes: equal for the same code, and never after an edit."""

import importlib
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
from cells import run_cell

from ptq4vm.phases import Solver
from ptq4vm.utils.user_code import can_recur, describe_edits, digest_classes

FILES = {
    "my_solver.py": """
import time
from my_parts.base import Base
from my_values import GAIN

STARTED = time.time()
KEPT = {"a", "b", "c", "d"}

class Mine(Base):
    passes = 2
    def codes(self):
        import my_lazy
        return GAIN * my_lazy.change(101) in KEPT
""",
    "my_parts/__init__.py": "",
    "my_parts/base.py": "from .tools import shrink\nclass Base:\n    step = shrink  # 102",
    "my_parts/tools.py": "def shrink(x): return x - 103",
    "my_values.py": "GAIN = 104",
    "my_lazy.py": "def change(x): return x + 105",
    "my_unused.py": "OTHER = 901",
}


def forget():
    for name in [name for name in sys.modules if name.startswith("my_")]:
        del sys.modules[name]


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    Path("my_parts").mkdir()
    yield
    forget()


def load(old="", new=""):
    """Write the user's files, and import the class as a new job would."""
    for name, text in FILES.items():
        Path(name).write_text(text.replace(old, new))
    forget()
    importlib.invalidate_caches()
    return importlib.import_module("my_solver").Mine


def digest(kind):
    return digest_classes([kind])


@pytest.mark.parametrize("old", ["101", "102", "103", "104", "105"])
def test_an_edit_of_any_imported_file_is_noticed(old):
    before = digest(load())
    assert describe_edits(before, digest(load(old, "7"))) == "the code of Mine changed"


def test_other_files_and_a_start_time_keep_the_digest():
    assert digest(load()) == digest(load("901", "7"))
    assert "my_lazy" not in sys.modules


def test_every_process_and_folder_has_the_same_digest(tmp_path):
    expected = str(digest(load()))
    Path("moved").mkdir()
    for path in tmp_path.glob("my_*"):
        path.rename(Path("moved", path.name))
    code = "from ptq4vm.utils.user_code import digest_classes; import my_solver; "
    code += "print(digest_classes([my_solver.Mine]))"
    environment = os.environ | {"PYTHONHASHSEED": "1"}
    line = [sys.executable, "-c", code]
    assert subprocess.check_output(line, cwd="moved", env=environment).decode().strip() == expected


@pytest.mark.parametrize("code", ["GAIN = 0.5", "Mine.passes = 3", "KEPT.add('e')"])
def test_a_variable_that_a_script_sets_is_noticed(code):
    kind = load()
    before = digest(kind)
    exec(code, vars(sys.modules["my_solver"]))
    assert describe_edits(before, digest(kind)) == "the variables of Mine changed"


def test_a_file_that_is_edited_after_its_import_never_passes_for_the_new_code():
    kind = load()
    time.sleep(0.02)  # the resolution of file times
    Path("my_parts/tools.py").write_text("def shrink(x): return x - 7")
    assert not can_recur(digest(kind)["Mine"])
    reloaded = importlib.reload(sys.modules["my_solver"]).Mine  # it still has the old shrink
    assert not can_recur(digest(reloaded)["Mine"])
    assert can_recur(digest(load("103", "7"))["Mine"])
    assert not can_recur(digest(kind)["Mine"])


def test_code_from_a_cell_or_a_function_never_recurs(monkeypatch):
    class Local(Solver):
        pass

    patched = load()
    cell = run_cell(monkeypatch, "class Cell: pass\ndef codes(self): return 0")
    patched.codes = cell.codes
    for kind in (cell.Cell, Local, patched):
        assert f"{kind.__name__} may have changed" in describe_edits(digest(kind), digest(kind))


def test_built_in_classes_have_no_digest():
    assert digest(Solver) == {}
    assert describe_edits(None, {}) == ""


@pytest.mark.parametrize("stored", [None, {"Mine": "cpython-311:0123456789ab:0123456789ab"}])
def test_what_cannot_be_compared_counts_as_changed(stored):
    assert describe_edits(stored, digest(load())) == "the code of Mine changed"
