"""The context that gives a user's hook its draws."""

import random

import numpy as np
import torch

from ptq4vm.utils.seeds import seeded


def draw(seed):
    with seeded(seed):
        return torch.rand(()).item(), random.random(), np.random.rand()


def test_each_generator_follows_the_seed_and_is_restored():
    before = random.getstate()
    assert draw(0) == draw(0)
    assert all(first != second for first, second in zip(draw(0), draw(1), strict=True))
    assert random.getstate() == before
