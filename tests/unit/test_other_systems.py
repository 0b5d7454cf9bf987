"""A job without what macOS and Windows lack, since no test runs there."""

import locale
import os
import select
import shutil
import signal
import sys
from importlib import import_module
from pathlib import Path
from unittest.mock import Mock

import filelock  # noqa: F401  (libraries ask for the system when they are imported)
import joblib  # noqa: F401
import onnxruntime  # noqa: F401
import openvino  # noqa: F401
import psutil  # noqa: F401
import pytest
from forked import Forked
from jobs import SMALL, flags, write_clips

from ptq4vm.matting.runtimes import cpu

LACKING = {
    os: "fork register_at_fork sched_getaffinity posix_fallocate uname",
    signal: "SIGHUP SIGPIPE",
    select: "poll",
}


def take_away():
    """Turn this process into one on Windows, as far as ptq4vm can tell, and import that anew."""
    send = os.kill
    exists = Path.exists

    def kill(process, number):
        assert number != 0, "On Windows, signal 0 is Ctrl-C for all processes of the console."
        send(process, number)

    for name in [name for name in sys.modules if name.partition(".")[0] in ("ptq4vm", "tiny")]:
        del sys.modules[name]
    for owner, names in LACKING.items():
        for name in names.split():
            delattr(owner, name)
    sys.modules |= {"fcntl": None, "resource": None}
    shutil._win_path_needs_curdir = lambda *_: True  # it would ask Windows
    sys.platform = "win32"
    os.kill = kill
    Path.exists = lambda path, **options: "/proc" not in str(path) and exists(path, **options)
    sys.stdout.reconfigure(encoding="cp1252")
    locale.setlocale(locale.LC_CTYPE, "C")  # text files can't hold a Δ unless they are in UTF-8


def quantize_and_matte(folder):
    """Quantize the tiny network, time its graph, and matte a clip with that."""
    take_away()
    tiny, cli = import_module("tiny"), import_module("ptq4vm.cli")
    weights = tiny.save_weights(folder / "tiny.safetensors")
    clip = folder / "judged/set/two"
    quantize = f"quantize tiny --model.weights {weights} --data {clip} --recipe w8a8 --size 32x48"
    quantize += f" --output {folder}/run --data.steps_per_epoch 1 --trainer.accelerator cpu"
    data = flags("data.", **SMALL, cache_dir=folder / "cache", num_workers=1)
    import_module("ptq4vm.utils.files").temporary_path(
        folder / "alpha"
    ).touch()  # does its owner live?
    matte = f"matte {clip}/com --model {folder}/run/w8a8/openvino_32x48.onnx --alpha {folder}/alpha"
    for words in ([*quantize.split(), *data], matte.split()):
        sys.argv[1:] = words
        if status := cli.main():
            return status
    return 0


@pytest.mark.slow
def test_a_network_is_quantized_and_mattes_without_what_linux_has(tmp_path):
    write_clips(tmp_path)
    process = Forked(quantize_and_matte, tmp_path)
    output, errors = process.communicate()
    assert process.returncode == 0, output + errors
    assert "as fast as float" in output
    assert len(list((tmp_path / "alpha").glob("*.png"))) == 3


def test_features_of_the_cpu_are_known_without_linux(monkeypatch):
    by_linux = cpu.cpu_features()
    monkeypatch.setattr(cpu.Path, "read_text", Mock(side_effect=FileNotFoundError))
    assert ("avx2" in cpu.cpu_features()) == ("avx2" in by_linux)
