"""Tests that every notebook runs and is stored with small, clean outputs."""

import copy
import os
import re
import runpy
import sys
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import nbformat
import pytest
from forked import Forked
from IPython.core.inputtransformer2 import TransformerManager
from IPython.core.interactiveshell import InteractiveShell
from pretend_device import pretend_gpus
from short_notebooks import code_cells, read_short

from ptq4vm.data import fetch_public_data
from ptq4vm.utils.progress import WorkBar

ROOT = Path(__file__).parents[3]
NOTEBOOKS = {path.name[:2]: path for path in sorted((ROOT / "notebooks").glob("*.ipynb"))}
MODELS = {"01": 1, "02": 2, "03": 3, "04": 2, "05": 2, "06": 2}
"""Number of quantized models that each notebook writes. `quantize` copies that of its fit."""
MACHINE_PATH = re.compile(
    r"(?<![\w.+/])/(home|Users|root|tmp|var|usr|opt)/|\b[A-Z]:\\|site-packages"
)
each_notebook = pytest.mark.parametrize("number", NOTEBOOKS)


def stored_cells(number):
    return code_cells(nbformat.read(NOTEBOOKS[number], as_version=4))


def count_models(folder):
    return len(list(folder.rglob("quantized.safetensors")))


@each_notebook
def test_notebook_is_small_and_has_the_outputs_of_one_whole_trial(number):
    cells = stored_cells(number)
    assert cells[0].source.startswith("FULL = False")
    assert [cell.execution_count for cell in cells] == list(range(1, len(cells) + 1))
    assert cells[-1].outputs
    assert NOTEBOOKS[number].stat().st_size < 300_000


@each_notebook
def test_outputs_have_no_errors_warnings_progress_bars_or_paths(number):
    for cell in stored_cells(number):
        for output in cell.outputs:
            assert output.output_type != "error", output.evalue
            assert output.get("name") != "stderr", output.text
            data = output.get("data", {})
            assert not any("widget" in kind for kind in data)
            texts = [text for kind, text in data.items() if "text/" in kind]
            for text in (output.get("text", ""), *texts):
                assert not re.search("[\r\x1b━]|[Ww]arning:", text)
                assert not MACHINE_PATH.search(text)


@each_notebook
def test_docs_and_notebook_link_to_each_other(number):
    path = NOTEBOOKS[number]
    assert f"(../notebooks/{path.name})" in (ROOT / "docs" / "index.md").read_text()
    for link in re.findall(r"\]\(([\w./-]+\.(?:md|ipynb))", path.read_text(encoding="utf-8")):
        assert (path.parent / link).is_file()


@each_notebook
def test_install_cell_installs_the_clone_only_if_ptq4vm_is_missing(number, monkeypatch):
    monkeypatch.chdir(ROOT / "notebooks")
    code = TransformerManager().transform_cell(stored_cells(number)[1].source)
    shell = mock.Mock()
    names = {"get_ipython": lambda: shell}
    exec(code, names)
    shell.run_line_magic.assert_not_called()

    with mock.patch("importlib.metadata.distributions", return_value=[]):
        exec(code, names)
    shell.run_line_magic.assert_called_once_with("pip", 'install --quiet "{source}" ipywidgets')
    assert names["source"] == ROOT.resolve()


def test_stored_outputs_lose_their_progress_bars_and_keep_the_text(capsys, monkeypatch):
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)  # a kernel gets bars too
    for transient in (False, True):
        with WorkBar(transient=transient) as bar:
            for done in range(3):
                bar(done, 2, "building")
        sys.stdout.write("score [0.5]\n")
    lines = capsys.readouterr().out.splitlines(keepends=True)
    assert any("building" in line for line in lines)
    outputs = [nbformat.v4.new_output("stream", text=line) for line in lines]
    (output,) = runpy.run_path(str(ROOT / "notebooks" / "refresh.py"))["tidy"](outputs)
    assert output.text == "score [0.5]\n" * 2


def execute(number, full, gpu):
    shell = InteractiveShell.instance()
    with pretend_gpus() if gpu else nullcontext():
        for cell in code_cells(read_short(NOTEBOOKS[number], full)):
            shell.run_cell(cell.source).raise_error()


@pytest.fixture
def folder(tmp_path, monkeypatch, cache):
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    for name in ("WANDB_DATA_DIR", "WANDB_CACHE_DIR", "IPYTHONDIR"):
        monkeypatch.setenv(name, str(tmp_path / name))
    return tmp_path


@pytest.fixture(scope="module")
def public_people(tmp_path_factory):
    return fetch_public_data(tmp_path_factory.mktemp("public") / "data")


def check_run(number, folder, full=False, gpu=False):
    process = Forked(execute, number, full, gpu, folder=folder)
    output, errors = process.communicate(timeout=800)
    assert process.returncode == 0, output[-3000:] + errors[-3000:]
    results = folder / "runs" / f"{number}_{'full' if full else 'trial'}"
    assert count_models(results) == MODELS[number]


@pytest.mark.parametrize("number", ["01", "02", "03", "04"])  # the next test has all
def test_trial_runs(number, folder):
    check_run(number, folder)


@pytest.mark.stress
@each_notebook
def test_trial_runs_on_a_pretended_gpu(number, folder):
    check_run(number, folder, gpu=True)


@pytest.mark.stress
@each_notebook
def test_full_version_runs_on_the_public_people(number, public_people, folder):
    (folder / "data").symlink_to(public_people)
    check_run(number, folder, full=True)


@pytest.mark.stress
@pytest.mark.parametrize("number", ["01", "04"])  # a fit, and `quantize`
def test_trial_runs_twice_in_one_kernel_and_keeps_its_results(number, folder, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests"), prepend=os.pathsep)
    notebook = read_short(NOTEBOOKS[number])
    notebook.cells += copy.deepcopy(notebook.cells[1:])
    runpy.run_path(str(ROOT / "notebooks" / "refresh.py"))["run"](notebook, folder)
    runs = 1 if number == "04" else 2  # `quantize` returns its finished run
    assert count_models(folder / "runs") == runs * MODELS[number]
