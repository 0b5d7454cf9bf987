"""A learned rounding: `--model.rounding my_rounding.SigmoidRounding` selects it."""

import torch
from torch import nn

from ptq4vm.quantizers import Rounding


class SigmoidRounding(Rounding):
    def __init__(self, weight, grid):
        super().__init__()
        ratio = weight / grid.scale
        self.v = nn.Parameter(torch.logit(ratio - ratio.floor(), eps=0.01))

    def penalty(self, beta):
        up = torch.sigmoid(self.v)
        return 4 * (up * (1 - up)).sum()

    def codes(self, weight, grid):
        up = torch.sigmoid(self.v)
        codes = (weight / grid.scale).floor() + (up.round() if self.hard else up) + grid.zero_point
        return codes.clamp(grid.quant_min, grid.quant_max)
