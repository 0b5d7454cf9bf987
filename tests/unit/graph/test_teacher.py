"""Tests of the float network as a teacher."""

import torch
from tiny import TinyMatting

from ptq4vm.graph.teacher import make_teacher


def test_warmup_frames_advance_the_state_without_being_matted():
    teacher = make_teacher(TinyMatting().eval())
    src = torch.rand(1, 5, 3, 16, 24)
    whole = teacher.forward(src)
    matted = []
    teacher.forward.network.head.register_forward_hook(lambda *_: matted.append(True))
    last = teacher.forward(src, warmup=3)
    assert len(matted) == 2
    assert torch.equal(last.pha, whole.pha[:, 3:])
    assert torch.equal(last.state[0], whole.state[0][:, 3:])
    assert not torch.equal(last.state[0], teacher.forward(src[:, 3:]).state[0])
