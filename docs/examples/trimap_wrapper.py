"""Wrap a network that takes a frame and a trimap in one tensor, as ViTMatte does."""

import torch
from torch import nn
from torch.nn.functional import max_pool2d

from ptq4vm.models import from_module


class Trimap(nn.Module):
    def __init__(self, net: nn.Module) -> None:
        super().__init__()
        self.net = net

    def forward(self, src: torch.Tensor, mask: torch.Tensor) -> torch.Tensor:
        grown = max_pool2d(mask, 31, stride=1, padding=15)
        shrunk = 1 - max_pool2d(1 - mask, 31, stride=1, padding=15)
        return self.net(torch.cat([2 * src - 1, (grown + shrunk) / 2], 1))


refines = nn.Sequential(nn.Conv2d(4, 8, 3, padding=1), nn.ReLU(), nn.Conv2d(8, 1, 1), nn.Sigmoid())
from_module(Trimap(refines), (64, 96), name="refines", mask="each")
