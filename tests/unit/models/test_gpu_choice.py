"""Tests of the GPU that networks compute on, on pretended machines with several."""

import pytest
import torch
from pretend_device import pretend_gpus

from ptq4vm.errors import PTQ4VMError
from ptq4vm.models.devices import pick_device


def test_an_old_gpu_is_an_error_unless_another_device_is_named():
    with pretend_gpus(2, old=(0,)):
        for name in (None, "cuda", "cuda:0"):
            with pytest.raises(PTQ4VMError, match=r"capability 6\.1.*CUDA_VISIBLE_DEVICES"):
                pick_device(name)
        assert pick_device("cuda:1") == torch.device("cuda", 1)
        assert pick_device("cpu") == torch.device("cpu")
    with pretend_gpus(2, old=(1,)):
        assert pick_device(None) == torch.device("cuda")
