"""The built-in clip on which an export is checked."""

import pytest
import torch

from ptq4vm import load_model
from ptq4vm.deploy.checked_export import _frames


@pytest.mark.slow
@pytest.mark.usefixtures("official_weights")
@torch.no_grad()
def test_it_shows_a_person_at_the_ratio_of_large_frames():
    network = load_model("rvm_mobilenetv3")
    network.downsample_ratio = 512 / 1920
    src = _frames(network, None, (144, 256), 2)
    assert network.downsample_ratio == 512 / 1920
    alpha = load_model("rvm_mobilenetv3").unroll(src[None]).pha
    assert (alpha > 0.9).float().mean() > 0.1
