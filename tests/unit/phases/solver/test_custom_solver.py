"""The setting ``solver``: the example of the docs, and mistakes in a custom class."""

import re
from pathlib import Path
from pkgutil import resolve_name

import pytest
import torch
from cells import run_cell

from ptq4vm.errors import PTQ4VMError
from ptq4vm.phases import Solver
from ptq4vm.phases.solver.custom import find_solver
from ptq4vm.quantizers import WeightGrid
from ptq4vm.settings.phases import BlockReconstructionSettings

PAGE = Path(__file__).parents[4] / "docs" / "hooks.md"
GRID = WeightGrid(torch.full((40, 1, 1, 1), 0.3), torch.full((40, 1, 1, 1), 8.0), 0, 15)


def errors_of(choice):
    """Return the squared error of each output of a layer with two groups."""
    torch.manual_seed(0)
    x, weight = torch.randn(2, 50, 12) @ torch.randn(2, 12, 12), torch.randn(2, 20, 12)
    codes = find_solver(choice)(weight, (x.mT @ x).double(), GRID)
    return (x @ ((codes - 8) * 0.3 - weight).mT).square().sum(1)


def test_the_example_of_the_docs_improves_on_gptq(monkeypatch):
    (code,) = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    assert len(code.splitlines()) < 30
    run_cell(monkeypatch, code, "my_solver")
    refined, gptq = errors_of("my_solver.RefinedGPTQ"), errors_of(None)
    assert (refined <= 1.001 * gptq).all()
    assert refined.sum() < 0.99 * gptq.sum()


def test_the_classes_and_methods_in_the_table_of_hooks_exist():
    rows = re.findall(r"\| `([\w.]+)` \| (.*?) \|", PAGE.read_text())
    assert len(rows) == 9
    for path, methods in rows:
        for name in re.findall(r"`(\w+)`", methods):
            assert hasattr(resolve_name(path), name)


@pytest.mark.parametrize(
    "result", ["w.abs()", "w * 0 + 16", "w * float('nan')", "w.mT * 0", "None"]
)
def test_wrong_codes_are_refused(monkeypatch, result):
    code = f"class Wrong(Solver):\n    def codes(self, w, hessian, grid): return {result}"
    run_cell(monkeypatch, "from ptq4vm.phases import Solver\n" + code)
    with pytest.raises(PTQ4VMError, match=r"Wrong\.codes"):
        errors_of("my_cells.Wrong")


@pytest.mark.parametrize(
    ("solver", "message"),
    [
        ("gptq", "solver to be the path of a class"),
        (Solver(), "path of a class"),
        (Path, "isn't a subclass"),
        (type("Local", (Solver,), {}), "Local .* top level"),
        ({"class_path": Solver, "init_args": {"passes": 2}}, "init_args"),
    ],
)
def test_wrong_choices_are_refused(solver, message):
    with pytest.raises(PTQ4VMError, match=message):
        find_solver(BlockReconstructionSettings(rounding="solved", solver=solver).solver)


def test_a_solver_without_effect_gets_a_warning():
    with pytest.warns(UserWarning, match="solver has no effect"):
        BlockReconstructionSettings(rounding="adaround", solver=Solver)
