from pathlib import Path

import pytest
import tiny
from jobs import SMALL, execute, flags


@pytest.fixture
def command(tmp_path, cache, monkeypatch, _coarse_ranges):
    """Return a function that runs `quantize` or `fit` on the tiny network; it gives the status."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PTQ4VM_CACHE", str(cache))
    tiny.save_weights(Path("tiny.pth"))

    def run(line, *more):
        name, _, options = line.partition(" ")
        small = flags("data.", **SMALL) + flags("trainer.", accelerator="cpu")
        small += ["--network=tiny", "--model.weights=tiny.pth"]
        small += ["--export=false"] if name == "quantize" else []
        return execute(name, *small, *options.split(), *more)

    return run
