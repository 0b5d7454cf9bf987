"""Break the method on purpose, in one place at a time, and count the faults that tests notice.

Faults are drawn from the code of `phases`, `quantizers` and `flow` that computes a model. They are
made in a copy of the project. Only the quick tests of the method run, so others may notice more.
Each line of the output has the first test that failed. It needs Linux.

    python tests/mutations.py --count 100
    python tests/mutations.py --within solver --tests tests/unit/phases/solver
"""

import ast
import importlib
import os
import random
import re
import shutil
import signal
import sys
from argparse import ArgumentParser
from collections.abc import Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import pytest

PROJECT = Path(__file__).parents[1]
METHOD = (
    "biq/module", "gac/module", "gac/method", "solver/*", "retraining/*", "losses",
    "optimizers", "biq/method", "slim/module", "slim/channels", "slim/slimming", "edge_crops",
    "biq/stages", "gac/start", "gac/steps", "gac/final_ranges",
)  # fmt: skip
"""Modules of `phases`; the others keep records and score."""
TESTS = (
    "tests/unit/quantizers", "tests/unit/flow", "tests/unit/phases",
    "tests/integration/fit/test_phases.py", "tests/integration/fit/test_retraining_steps.py",
    "tests/integration/fit/test_retraining_gain.py",
)  # fmt: skip
OTHER: dict[type, Any] = {
    ast.Add: ast.Sub, ast.Sub: ast.Add, ast.Mult: ast.Div, ast.Div: ast.Mult, ast.Pow: ast.Mult,
    ast.Lt: ast.GtE, ast.LtE: ast.Gt, ast.Gt: ast.LtE, ast.GtE: ast.Lt, ast.Eq: ast.NotEq,
    ast.NotEq: ast.Eq, ast.And: ast.Or, ast.Or: ast.And,
}  # fmt: skip
_SECONDS = 180
"""After this time, tests hang, which counts as noticed."""


class Fault(NamedTuple):
    """Code in place of a node of a file."""

    file: Path
    node: Any
    code: str

    def apply(self, source: str) -> str:
        """Return the file's text with this fault."""
        lines = source.encode().splitlines(keepends=True)
        before = [
            *lines[: self.node.lineno - 1],
            lines[self.node.lineno - 1][: self.node.col_offset],
        ]
        after = [
            lines[self.node.end_lineno - 1][self.node.end_col_offset :],
            *lines[self.node.end_lineno :],
        ]
        return b"".join([*before, f"({self.code})".encode(), *after]).decode()


def main() -> None:
    """Try the faults in turn."""
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=100, help="number of faults")
    parser.add_argument("--seed", type=int, default=0, help="seed of their choice")
    parser.add_argument("--only", type=int, nargs="+", help="numbers of the faults to try")
    parser.add_argument("--within", default="", help="regular expression for the files to break")
    parser.add_argument("--tests", nargs="+", default=TESTS, help="tests to run for each fault")
    args = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    sys.dont_write_bytecode = True  # a file changes several times in a second
    for package in ("lightning.pytorch", "torchvision", "kornia", "onnxruntime"):
        importlib.import_module(package)  # once for all forks
    faults = [fault for fault in find_faults() if re.search(args.within, fault.file.as_posix())]
    faults = random.Random(args.seed).sample(faults, min(args.count, len(faults)))
    numbers, noticed = args.only or range(len(faults)), 0
    with TemporaryDirectory() as folder:
        for name in ("ptq4vm", "tests", "lightning_configs", "docs"):
            shutil.copytree(PROJECT / name, Path(folder, name))
        shutil.copy(PROJECT / "pyproject.toml", folder)
        if failure := first_failure(Path(folder), args.tests):
            sys.exit(f"Expected the tests to pass without a fault, but {failure} fails.")
        for number in numbers:
            fault = faults[number]
            path = folder / fault.file
            source = path.read_text()
            path.write_text(fault.apply(source))
            failure = first_failure(Path(folder), args.tests, fault.file.parts[1])
            path.write_text(source)
            noticed += bool(failure)
            change = f"{ast.unparse(fault.node)[:70]} -> {fault.code[:70]}"
            place = f"{fault.file}:{fault.node.lineno}"
            sys.stdout.write(f"{number} {place} {change}: {failure or 'UNNOTICED'}\n")
            sys.stdout.flush()
    sys.stdout.write(f"The tests noticed {noticed} of {len(numbers)} faults.\n")


def find_faults() -> Iterator[Fault]:
    """Yield all faults in the bodies of functions."""
    package = PROJECT / "ptq4vm"
    files = [file for name in METHOD for file in sorted(package.glob(f"phases/{name}.py"))]
    files += sorted([*package.glob("quantizers/*.py"), *package.glob("flow/*.py")])
    for file in files:
        for node in _computing_nodes(ast.parse(file.read_text())):
            if code := _changed(node):
                yield Fault(file.relative_to(PROJECT), node, code)


def _computing_nodes(node: ast.AST, in_function: bool = False) -> Iterator[ast.AST]:
    """Yield the nodes of functions, without their signatures and their errors."""
    if isinstance(node, ast.Raise | ast.JoinedStr):
        return
    if in_function:
        yield node
    if isinstance(node, ast.FunctionDef):
        for statement in node.body:
            yield from _computing_nodes(statement, in_function=True)
    else:
        for child in ast.iter_child_nodes(node):
            yield from _computing_nodes(child, in_function)


def _changed(node: ast.AST) -> str | None:
    """Return a node's code with another operator or number, or without its call."""
    match node:
        case ast.BinOp(left, operator, right) if type(operator) in OTHER:
            return ast.unparse(ast.BinOp(left, OTHER[type(operator)](), right))
        case ast.BoolOp(operator, values):
            return ast.unparse(ast.BoolOp(OTHER[type(operator)](), values))
        case ast.Compare(left, [operator], right) if type(operator) in OTHER:
            return ast.unparse(ast.Compare(left, [OTHER[type(operator)]()], right))
        case ast.Constant(bool(value)):
            return str(not value)
        case ast.Constant(int(value) | float(value)):
            return str(2 * value if isinstance(value, float) and value else value + 1)
        case ast.Expr(ast.Call()):
            return "None"
    return None


def first_failure(folder: Path, tests: Sequence[str], package: str = "") -> str:
    """Run the tests in a fork, a package's own first; return the one that fails, if any."""
    record = folder / "failure.txt"
    record.write_text("a crash or a hang")

    class Recorder:
        failure = ""

        def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
            self.failure = report.nodeid if report.failed else self.failure

    if os.fork() == 0:
        signal.alarm(_SECONDS)
        os.chdir(folder)
        sys.path.insert(0, str(folder))
        for stream in (1, 2):
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream)
        tests, recorder = sorted(tests, key=lambda path: package not in path), Recorder()
        status = pytest.main(["-x", "--tb=no", "-m", "not stress", *tests], [recorder])
        record.write_text(recorder.failure or "the import" if status else "")
        os._exit(0)
    os.wait()
    return record.read_text()


if __name__ == "__main__":
    main()
