"""Tests of the devices that commands choose, on pretended GPUs."""

import functools
import json

import cv2
import numpy as np
import pytest
import tiny
import torch
from jobs import refused
from pretend_device import pretend_gpus

from ptq4vm.cli.commands import quantize_job
from ptq4vm.pipeline.run.trainers import Trainers

LAUNCHERS = ("LOCAL_RANK", "TORCHELASTIC_RUN_ID", "SLURM_NTASKS", "SLURM_JOB_NAME")


@pytest.fixture(autouse=True)
def _anew(monkeypatch):
    """Let each test find no launcher."""
    for name in LAUNCHERS:
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def trainer_of(monkeypatch, tmp_path):
    """Return a function that gives the Lightning trainer with which `quantize` would work."""

    class Reached(Exception):
        pass

    @functools.wraps(quantize_job.quantize)
    def stop(*_, trainer, **__):
        raise Reached(trainer)

    monkeypatch.setattr(quantize_job, "quantize", stop)

    def run(*options):
        with pytest.raises(Reached) as reached:
            quantize_job.run_job(["--data.source=Builtin", f"--output={tmp_path}", *options], ())
        return Trainers(reached.value.args[0]).make(tmp_path, [])

    return run


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_quantize_takes_one_gpu_unless_more_are_named(trainer_of, capsys):
    with pretend_gpus(8):
        assert trainer_of().num_devices == 1
        assert "1 of 8; --trainer.devices N takes more" in capsys.readouterr().out
        for named, count in (("8", 8), ("-1", 8), ("auto", 8), ("[3]", 1)):
            trainer = trainer_of(f"--trainer.devices={named}")
            assert trainer.num_devices == count
            assert "takes more" not in capsys.readouterr().out
        assert trainer.strategy.root_device.index == 3


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_processes_of_a_launcher_and_runs_begun_before_keep_their_gpus(tmp_path, monkeypatch):
    assert quantize_job._devices(tmp_path) == 1
    (tmp_path / "settings.json").write_text("{}")
    (tmp_path / "run.json").write_text(json.dumps({"trainer": {"devices": "auto"}}))
    assert quantize_job._devices(tmp_path) == "auto"
    monkeypatch.setenv("SLURM_NTASKS", "4")
    monkeypatch.setenv("SLURM_NTASKS_PER_NODE", "4")
    assert quantize_job._devices(tmp_path) == 4
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "1")
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    assert quantize_job._devices(tmp_path) == 2


def old_driver():
    raise RuntimeError("The NVIDIA driver on your system is too old (found version 12040). Please")


PROBLEMS = {
    "driver": ("init", old_driver, "too old (found version 12040). Update the NVIDIA driver"),
    "card": ("get_device_capability", lambda _: (7, 0), "capability 7.0"),
}


@pytest.fixture(params=PROBLEMS)
def problem(request, monkeypatch):
    """Pretend a GPU that CUDA can't use; return the reason that messages should give."""
    name, answer, reason = PROBLEMS[request.param]
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    with pretend_gpus():
        monkeypatch.setattr(torch.cuda, name, answer)
        yield reason
        monkeypatch.undo()


LINES = (
    "quantize --data.source=Builtin --trainer.accelerator=gpu",
    "evaluate tiny.safetensors --network=tiny --data=. --accelerator=gpu",
    "matte frame.png --alpha=alpha.png --model=tiny.safetensors --network=tiny --device=cuda",
    "fit --model=BlockReconstructionModule --model.network=tiny --model.weights=tiny.safetensors "
    "--trainer.accelerator=gpu",
    "fit --model=BlockReconstructionModule --model.network=tiny --model.weights=tiny.safetensors",
)


def test_an_unusable_gpu_is_an_error(problem, capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tiny.save_weights(tmp_path / "tiny.safetensors")
    cv2.imwrite("frame.png", np.zeros((32, 48, 3), np.uint8))
    for line in LINES:
        assert problem in refused(capsys, line), line
