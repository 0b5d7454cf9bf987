"""Tests of the line that a command prints when it runs out of memory."""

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
