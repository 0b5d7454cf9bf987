"""Tests of what other programs and libraries do: run no files of the current directory, and send
nothing to their makers.
"""

import os
import shutil
import subprocess
import sys

import pytest

from ptq4vm.utils.processes import python_program, run_program

MODULES = (
    "pip",
    "json",
    "pickle",
    "struct",
    "socket",
    "random",
    "sitecustomize",
    "usercustomize",
    "multiprocessing",
)


@pytest.fixture
def trapped(tmp_path, monkeypatch):
    """Fill the current directory with modules and programs that leave a trace when executed."""
    folder = tmp_path / "trapped"
    folder.mkdir()
    for name in MODULES:
        (folder / f"{name}.py").write_text(
            f"open({str(tmp_path / 'ran')!r}, 'a').write({name!r})\n"
        )
    for name in ("git", "uname"):
        (folder / name).write_text(f"#!/bin/sh\necho {name} >> {tmp_path / 'ran'}\n")
        (folder / name).chmod(0o755)
    monkeypatch.chdir(folder)
    monkeypatch.setenv("PYTHONPATH", ".")
    monkeypatch.setenv("PATH", os.pathsep.join(["", ".", os.environ["PATH"]]))
    yield folder
    assert not (tmp_path / "ran").exists()


def test_python_imports_nothing_from_the_current_directory(trapped):
    names = ", ".join(name for name in MODULES if "customize" not in name)
    code = f"import sys, {names}; print(sys.path)"
    process = run_program(python_program("-c", code), trapped)
    assert process.returncode == 0, process.stderr
    assert str(trapped) not in process.stdout


def test_pip_is_the_one_that_is_installed(trapped, tmp_path):
    process = run_program(python_program("-m", "pip", "--version"), tmp_path)
    assert process.stdout.startswith("pip ")


@pytest.mark.usefixtures("trapped")
@pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
def test_a_program_is_not_taken_from_the_current_directory(tmp_path):
    assert run_program(["git", "--version"], tmp_path).stdout.startswith("git version")


def test_only_relative_folders_in_path(trapped, monkeypatch):
    monkeypatch.setenv("PATH", os.pathsep.join(["", "."]))
    with pytest.raises(FileNotFoundError, match="git"):
        run_program(["git", "--version"], trapped)


def test_a_program_that_takes_too_long(tmp_path):
    with pytest.raises(subprocess.TimeoutExpired):
        run_program(python_program("-c", "import time; time.sleep(60)"), tmp_path, 0.2)


@pytest.mark.parametrize("variables", [{}, {"OPENVINO_TELEMETRY_OPTOUT": "0"}])
def test_libraries_send_nothing_to_their_makers_unless_the_user_wants_it(variables, monkeypatch):
    names = ("ORT_DISABLE_TELEMETRY", "WANDB_ERROR_REPORTING")
    for name in ("OPENVINO_TELEMETRY_OPTOUT", *names):
        monkeypatch.delenv(name, raising=False)
    code = (
        "import os, ptq4vm; from openvino_telemetry import Telemetry; "
        f"print(Telemetry.opted_out_by_env(), *map(os.environ.get, {names}))"
    )
    environment = os.environ | variables
    output = subprocess.check_output([sys.executable, "-c", code], env=environment, text=True)
    assert output.split() == [str(not variables), "1", "false"]
