"""Digests of custom classes: equal for the same code, and never after an edit."""

import importlib
import sys
import time
from pathlib import Path

import pytest
from cells import run_cell

from ptq4vm.phases import Solver
from ptq4vm.utils import user_code
from ptq4vm.utils.user_code import digest_classes, is_of_module, list_edited

FILES = {
    "my_solver": "from my_base import Base\nclass Mine(Base):\n    def codes(self): return 101",
    "my_base": "GAIN = 102\nclass Base: pass",
}
CELL = """
class Mine:
    passes = 101
    def codes(self): return [x in {"a", "b", "102"} for x in self.names]
    @staticmethod
    def gain(): return 103
    @property
    def names(self): return self.name_104
"""


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that writes the user's files, and imports the class as a new job would."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def load_class(old="", new=""):
        for name, text in FILES.items():
            (tmp_path / f"{name}.py").write_text(text.replace(old, new))
            sys.modules.pop(name, None)
        importlib.invalidate_caches()
        return importlib.import_module("my_solver").Mine

    return load_class


@pytest.mark.parametrize("old", ["101", "102"])
def test_an_edit_of_the_file_of_a_class_or_of_its_base_is_noticed(old, load):
    before = digest_classes([load()])
    assert is_of_module(before["Mine"])
    assert list_edited(before, digest_classes([load()])) == ([], [])
    assert list_edited(before, digest_classes([load(old, "7")])) == (["Mine"], [])


def test_a_file_that_is_edited_after_its_import_never_passes_for_the_new_code(load):
    kind = load()
    time.sleep(0.02)  # the resolution of file times
    Path(sys.modules["my_solver"].__file__).write_text(FILES["my_solver"].replace("101", "7"))
    stale = digest_classes([kind])
    assert not is_of_module(stale["Mine"])
    assert list_edited(stale, digest_classes([load("101", "7")])) == ([], ["Mine"])


def test_a_file_that_the_process_writes_before_its_import_is_not_edited(load):
    time.sleep(0.02)  # the resolution of file times
    assert is_of_module(digest_classes([load()])["Mine"])


def test_a_reload_does_not_let_the_old_class_pass_for_the_new_code(load):
    kind = load()
    time.sleep(0.02)
    Path(sys.modules["my_solver"].__file__).write_text(FILES["my_solver"].replace("101", "7"))
    importlib.reload(sys.modules["my_solver"])
    assert not is_of_module(digest_classes([kind])["Mine"])


@pytest.mark.parametrize("old", ["101", "102", "103", "104"])
def test_an_edit_of_a_cell_is_noticed(old, monkeypatch):
    before, again, edited = (
        digest_classes([run_cell(monkeypatch, code).Mine])
        for code in (CELL, CELL, CELL.replace(old, "7"))
    )
    assert not is_of_module(before["Mine"])
    assert list_edited(before, again) == ([], [])
    assert list_edited(before, edited) == (["Mine"], [])


@pytest.mark.parametrize("name", ["__main__", "__mp_main__"])
def test_a_class_of_a_script_may_read_its_variables(name, load, monkeypatch):
    kind = load()
    monkeypatch.setitem(sys.modules, name, sys.modules["my_solver"])
    monkeypatch.setattr(user_code, "_IMPORTS", user_code._ImportClock())  # the script starts now
    kind.__module__ = name
    assert digest_classes([kind])["Mine"].startswith("script:")


def test_built_in_classes_have_no_digest():
    assert digest_classes([Solver]) == {}


@pytest.mark.parametrize("stored", [{}, {"Mine": "cpython-311:0123456789ab:0123456789ab"}])
def test_a_digest_of_an_earlier_version_cannot_be_compared(stored, load):
    assert list_edited(stored, digest_classes([load()])) == ([], ["Mine"])


def test_another_python_is_no_edit_of_a_cell(monkeypatch):
    cell = {"__name__": "cell"}
    exec("class Mine:\n    def loss(self): return 1", cell)
    before = digest_classes([cell["Mine"]])
    monkeypatch.setattr(sys.implementation, "cache_tag", "cpython-399")
    assert list_edited(before, digest_classes([cell["Mine"]])) == ([], ["Mine"])


SETTINGS = """
from functools import cached_property
class Mine:
    mode, sizes, weights = "a201", (202, 1), {"edge": [203]}
    def __init__(self, factor=204, *, shift=205): pass
    @cached_property
    def table(self): return 206
"""


def digest_of(cell):
    names = {"__name__": "a_notebook"}
    exec(cell, names)
    return digest_classes([names["Mine"]])


@pytest.mark.parametrize("value", range(201, 207))
def test_defaults_and_constants_of_a_cell_count_but_its_lines_do_not(value):
    assert digest_of(SETTINGS.replace(str(value), "7")) != digest_of(SETTINGS)
    assert digest_of(f"import math\n{SETTINGS}") == digest_of(SETTINGS)
