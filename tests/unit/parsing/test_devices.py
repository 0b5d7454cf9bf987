"""Tests of the devices that commands choose, on pretended GPUs."""

import cv2
import numpy as np
import pytest
import tiny
import torch
from jobs import refused
from pretend_device import pretend_gpus

from ptq4vm import load_fit


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_fit_takes_one_gpu_unless_more_are_named(tmp_path):
    options = {"model.network": "tiny", "model.weights": str(tiny.save_weights(tmp_path / "a.pth"))}
    with pretend_gpus(8):
        for named, count in (
            ({}, 1),
            ({"trainer.devices": "auto"}, 8),
            ({"trainer.devices": [3]}, 1),
        ):
            _, _, trainer = load_fit("fit/biq_w8a8.yaml", options | named)
            assert trainer.num_devices == count
        assert trainer.strategy.root_device.index == 3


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
    "quantize tiny --model.weights=tiny.safetensors --data=builtin",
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
