"""Tests of a command's memory, and of the line that it prints when that runs out."""

import platform
import subprocess
import sys

import numpy as np
import pytest
import torch
from jobs import refused

from ptq4vm import cli

CUDA = (
    "CUDA out of memory. Tried to allocate 2.25 GiB. GPU 0 has a total capacity of 7.78 GiB of "
    "which 1.06 GiB is free. See documentation for Memory Management"
)
SETTINGS = {
    "fit": "--data.batch_size",
    "quantize": "--data.batch_size",
    "matte": "--streams",
    "evaluate": "--downsample_ratio",
    "predict": "--data.eval_chunk",
}


@pytest.mark.parametrize("command", SETTINGS)
def test_it_names_the_settings_to_lower(command, monkeypatch, capsys):
    def fill(args):
        raise torch.OutOfMemoryError(CUDA)

    monkeypatch.setattr(cli, "_run", fill)
    message = refused(capsys, command)
    assert f"{command} ran out of GPU memory (it needed 2.25 GiB more)" in message
    assert SETTINGS[command] in message


@pytest.mark.parametrize("allocate", [torch.empty, np.ones])
def test_a_full_computer_is_told_alike(allocate, monkeypatch, capsys):
    monkeypatch.setattr(cli, "_run", lambda args: allocate(10**16))
    message = refused(capsys, "quantize")
    assert "ran out of memory (it needed " in message
    assert "--data.batch_size" in message


REUSE = """
import resource
from ptq4vm.cli.memory import keep_freed_memory

def count_page_faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(5):
        blocks = [b"a" * 2**22 for _ in range(8)]
        del blocks
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

print(count_page_faults())
keep_freed_memory()
count_page_faults()
print(count_page_faults())
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators stay as they are")
def test_freed_memory_is_used_again_without_page_faults():
    by_default, kept = map(int, subprocess.check_output([sys.executable, "-c", REUSE]).split())
    assert kept < by_default / 10
