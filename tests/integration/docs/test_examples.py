"""The examples in docstrings."""

import doctest
import importlib
from pathlib import Path

import pytest

import ptq4vm

PACKAGE = Path(ptq4vm.__file__).parent
MODULES = sorted(
    ".".join(path.relative_to(PACKAGE).with_suffix("").parts)
    for path in PACKAGE.rglob("*.py")
    if ">>> " in path.read_text()
)
LONG = {"deploy.checked_export", "phases.gac.module"}
"""Those whose examples take the tiny network for RVM."""


def test_what_the_readme_names_has_an_example():
    assert set(MODULES) >= {
        "settings.qconfig",
        "graph.loading",
        "data.datamodule",
        "matting.jobs",
        "pipeline.evaluation",
    }


@pytest.mark.usefixtures("official_weights", "_coarse_ranges")
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("name", MODULES)
def test_examples_run_and_print_what_they_show(name, request, capsys, cache, monkeypatch):
    if name in LONG:
        request.getfixturevalue("_tiny_for_rvm")
        request.getfixturevalue("_forked_benchmarks")
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    module = importlib.import_module(f"ptq4vm.{name}")
    results = doctest.testmod(module, optionflags=doctest.NORMALIZE_WHITESPACE)
    assert results.attempted > 0
    assert results.failed == 0, capsys.readouterr().out
