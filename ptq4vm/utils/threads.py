"""Limits PyTorch's threads for work that they would slow down."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch


@contextmanager
def one_thread() -> Iterator[None]:
    """Keep torch on one thread for the duration of a context. This also works as a decorator."""
    threads = torch.get_num_threads()
    if threads == 1:  # setting the number would clear oneDNN's cache of kernels
        yield
        return
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(threads)
