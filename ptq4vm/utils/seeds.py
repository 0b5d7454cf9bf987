"""Generators and contexts that keep a seed from leaking into later work."""

import os
import random
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
import torch
from torch import Generator

SEEDS = 2**32
"""Number of seeds that ``lightning.seed_everything`` takes."""
_NAMES = ("PL_GLOBAL_SEED", "PL_SEED_WORKERS")


def derive_seed(seed: int, number: int) -> int:
    """Derive the `number`-th seed from `seed`, independent of the platform."""
    return (seed * 1_000_003 + number) % 2**63


def seeded_generator(seed: int, device: torch.device) -> Generator:
    """Return a generator that draws on a device."""
    return Generator(device).manual_seed(seed)


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed PyTorch, NumPy and Python, and restore the CPU's generators afterwards."""
    from lightning.pytorch.utilities.seed import isolate_rng  # exports need no Lightning

    with isolate_rng(include_cuda=False):
        torch.manual_seed(seed)
        np.random.seed(seed % SEEDS)
        random.seed(seed)
        yield


@contextmanager
def isolated_seed() -> Iterator[None]:
    """Keep ``lightning.seed_everything`` calls inside this context from affecting later fits.

    Lightning keeps the seed in environment variables, and a phase reads it from there.
    """
    before = {name: os.environ.get(name) for name in _NAMES}
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
