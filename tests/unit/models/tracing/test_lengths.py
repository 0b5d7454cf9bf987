"""Tests of traced networks that call len on tensors."""

import builtins

import pytest
import torch
from torch import nn

from ptq4vm.models import from_module


class Counting(nn.Module):
    """Takes the number of frames by len, and that of rows by a function of another file."""

    def __init__(self, count_rows, seen):
        super().__init__()
        self.conv = nn.Conv2d(3, 1, 1)
        self.count_rows, self.seen = count_rows, seen

    def forward(self, src):
        self.seen(builtins.len)
        rows = torch.arange(self.count_rows(src[0, 0]))[:, None]
        return (self.conv(src) + src.new_ones(len(src), 1, 1, 1) * rows / 50).sigmoid()


@pytest.mark.slow
@torch.no_grad()
def test_len_keeps_batch_and_height_open_without_replacing_the_builtin():
    other_file = {}
    exec("def count_rows(x): return len(x)", other_file)
    seen = set()
    net = Counting(other_file["count_rows"], lambda function: seen.add(function))
    network = from_module(net, (32, 48), name="counting")
    assert seen == {len}
    assert "len" not in {*globals(), *other_file}
    assert not isinstance(network.traced.frame_shape[0], int)
    src = torch.rand(3, 3, 21, 40)
    torch.testing.assert_close(network.forward_frame(src, ()).pha, net(src))
