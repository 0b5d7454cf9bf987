"""Programs and libraries that tests install, outside the project's environment."""

import functools
import inspect
import shutil
import subprocess
from annotationlib import Format
from unittest import mock

import pytest

_SECONDS = 600


def run(*command, **options):
    """Run a program and return what it writes to its standard output, as bytes."""
    command = [str(word) for word in command]
    result = subprocess.run(command, capture_output=True, timeout=_SECONDS, **options)
    assert result.returncode == 0, result.stderr.decode(errors="replace")[-3000:]
    return result.stdout


def from_conda_forge(package, folder):
    """Install a package of conda-forge into a folder and return it; skip the test if that fails."""
    if shutil.which("micromamba") is None:
        pytest.skip(f"needs micromamba, to install {package}")
    command = ["micromamba", "create", "-y", "-p", str(folder), "-c", "conda-forge", package]
    _install(package, command, folder.parent)
    return folder


def from_npm(package_json, folder):
    """Install what a package.json lists into a new folder; skip the test if that fails."""
    if shutil.which("npm") is None:
        pytest.skip(f"needs npm, to install {package_json}")
    folder.mkdir()
    shutil.copy(package_json, folder)
    # ONNX Runtime's script fetches libraries for CUDA.
    _install(package_json, ["npm", "install", "--ignore-scripts", "--no-audit"], folder)
    return folder


def _install(package, command, folder):
    try:
        result = subprocess.run(command, capture_output=True, timeout=_SECONDS, cwd=folder)
    except subprocess.TimeoutExpired:
        pytest.skip(f"{package} couldn't be installed in {_SECONDS} s")
    if result.returncode != 0:
        pytest.skip(f"{package} couldn't be installed: {result.stderr.decode()[-300:]}")


def import_aimet():
    """Import AIMET, whose annotations fail when onnxscript evaluates them on Python 3.14."""
    signature = functools.partial(inspect.signature, annotation_format=Format.STRING)
    with mock.patch("inspect.signature", signature):
        return pytest.importorskip("aimet_onnx.quantsim", reason="needs the extra compilers")
