"""Tests of the earlier ways to open and run a model, against today's."""

import numpy as np
import pytest
import torch
from networks import Enlarged

from ptq4vm import deploy
from ptq4vm.matting import MatteOutputs, matte
from ptq4vm.video import open_frames

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")


@pytest.fixture
def network(tmp_path, monkeypatch):
    monkeypatch.setenv("PTQ4VM_CACHE", str(tmp_path / "cache"))
    return Enlarged().eval().requires_grad_(False)


def test_frames_give_the_same_mattes_as_tensors(network):
    frames = np.random.default_rng(0).integers(0, 255, (3, 36, 52, 3), np.uint8)
    for runtime in ("pytorch", "openvino"):
        tensors = list(deploy.matte(network, frames, cuts="off", runtime=runtime))
        arrays = list(matte(network, frames, cuts="off", runtime=runtime))
        for tensor, array in zip(tensors, arrays, strict=True):
            assert np.abs(255 * tensor.pha[0].numpy() - array.pha).max() < 0.51
            assert torch.equal(tensor.src, torch.from_numpy(array.frame).permute(2, 0, 1) / 255)


def test_an_opened_source_is_matted(network, video, tmp_path):
    outputs = MatteOutputs(alpha=tmp_path / "alpha.mp4")
    assert deploy.write_mattes(network, open_frames(video), outputs).frames == 3
    assert open_frames(tmp_path / "alpha.mp4").count() == 3


def test_a_network_is_opened_and_exported(network):
    fastest, why = deploy.find_fastest(deploy.open_network(network), (36, 52))
    assert isinstance(fastest, deploy.ExportedNetwork)
    assert why == "openvino"
