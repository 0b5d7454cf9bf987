"""Tests of networks that take a mask besides the frame."""

import pytest
import torch
from follower import STATES, Follower
from torch import nn

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import partition
from ptq4vm.models import from_module

SIZE = (32, 48)


class Refiner(nn.Module):
    """Network that refines a mask of each frame."""

    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(4, 1, 3, padding=1)

    def forward(self, src, mask):
        return self.conv(torch.cat([src, mask], 1)).sigmoid()


@torch.no_grad()
@pytest.mark.slow
def test_a_mask_of_the_first_frame():
    net = Follower().eval()
    network = from_module(net, SIZE, [torch.zeros(1, STATES, 16, 24)], mask="first")
    partition(network)
    frames = torch.rand(3, 2, 4, *SIZE)
    frames[1:, :, 3:] = 0
    expected_state = torch.zeros(2, STATES, 16, 24)
    state = network.initial_state(frames[0])
    for frame in frames:
        src, mask = frame[:, :3], frame[:, 3:]
        expected_pha, expected_state = net(src, mask, expected_state)
        fgr, pha, state = network.forward_frame(frame, state)
        torch.testing.assert_close(pha, expected_pha)
        torch.testing.assert_close(fgr, src)


@pytest.mark.parametrize("own_size", [False, True])
@torch.no_grad()
def test_a_mask_of_each_frame(own_size):
    net = Refiner().eval()
    network = from_module(net, SIZE, own_size=own_size, mask="each")
    frame = torch.rand(2, 4, *SIZE)
    pha = network.forward_frame(frame, ()).pha
    torch.testing.assert_close(pha, net(frame[:, :3], frame[:, 3:]))


def test_wrong_masks_are_refused():
    with pytest.raises(PTQ4VMError, match="'last'"):
        from_module(Refiner(), SIZE, mask="last")
    with pytest.raises(PTQ4VMError, match=r"forward\(src, mask\)"):
        from_module(Refiner(), SIZE)
    network = from_module(Refiner(), SIZE, mask="each")
    with pytest.raises(PTQ4VMError, match="4 channels"):
        network.forward_frame(torch.rand(1, 3, *SIZE), ())
