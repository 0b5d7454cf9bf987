"""Both phases as commands on a real GPU: repeated, killed and resumed, and in two processes."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest
import tiny
import torch
from jobs import SMALL, flags
from safetensors.torch import load_file

pytestmark = [pytest.mark.usefixtures("_real_gpu"), pytest.mark.slow]
ROOT = Path(__file__).parents[2]
PARTS = "benchmarks.gpu.parts"


@pytest.fixture
def command(tmp_path, monkeypatch):
    """Return a function that gives Python's arguments for a short fit in a folder of a name."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=":")
    weights = tiny.save_weights(tmp_path / "tiny.safetensors")
    data = flags("data.", **SMALL, steps_per_epoch=8, cache_dir=tmp_path / "cache")

    def arguments(name, start=None):
        config, model = "fit/qdrop_w4a4.yaml", flags("model.", network="tiny", weights=weights)
        if start is not None:
            config = "fit/gac_ofa_w4a4.yaml"
            model = [f"--model.checkpoint={tmp_path / start}", "--trainer.max_epochs=2"]
            model += ["--model.keep_better_start=false"]
        trainer = flags("trainer.", accelerator="gpu", default_root_dir=tmp_path / name)
        return [tiny.__file__, "fit", f"--config={config}", *model, *data, *trainer]

    return arguments


def run(*arguments):
    return subprocess.run([sys.executable, *map(str, arguments)], check=False).returncode


def model_in(folder):
    (path,) = folder.rglob("quantized.safetensors")
    return load_file(path)


@pytest.mark.parametrize("start", [None, "start"])
def test_a_deterministic_fit_repeats_even_if_it_is_killed(start, command, tmp_path):
    if start is not None:
        assert run(*command(start)) == 0
    same = "--trainer.deterministic=true"
    assert run(*command("whole", start), same) == 0
    killed = [*command("killed", start), same, f"--trainer.callbacks+={PARTS}.KilledOnce"]
    assert run(*killed) == -signal.SIGKILL
    assert run(*killed, "--ckpt_path=last") == 0
    models = [model_in(tmp_path / name) for name in ("whole", "killed")]
    torch.testing.assert_close(*models, rtol=0, atol=0)


def test_two_nccl_processes_end_with_one_network(command, tmp_path):
    for names in (["biq"], ["gac", "biq"]):
        fit = [*command(*names), f"--trainer.callbacks+={PARTS}.EqualRanks"]
        assert run("-m", "benchmarks.gpu.shared", "--", *fit) == 0
    assert not torch.equal(*(model_in(tmp_path / name)["head.bias"] for name in ("biq", "gac")))
