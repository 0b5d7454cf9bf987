"""A stand-in for CUDA graphs on pretended GPUs: it repeats recorded operations on the same memory.

As in a real graph, no Python runs in a replay, and a capture refuses to wait for the GPU or to
copy to it. Streams and memory pools, only a GPU can show.
"""

from contextlib import contextmanager
from contextvars import ContextVar

import torch
from torch import Tensor
from torch.utils._python_dispatch import _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map_only

WAITS = {"aten::_local_scalar_dense", "aten::nonzero", "aten::equal", "aten::_unique2"}
"""Operations whose result is needed on the CPU."""
capturing = ContextVar("capturing", default=None)
"""The graph that this thread captures, if any."""


class PretendedGraph:
    replays = 0
    """Of all graphs."""

    def __init__(self):
        self.operations = []

    def pool(self):
        return 0, 0

    def record(self, func, args, kwargs, result, kernel):
        is_view = func.is_view or torch.Tag.inplace_view in func.tags
        if not is_view and "empty" not in func._schema.name:
            self.operations.append(
                tree_map_only(Tensor, Tensor.detach, (func, args, kwargs, result, kernel))
            )

    def replay(self):
        PretendedGraph.replays += 1
        with _disable_current_modes(), torch._C.DisableTorchFunction(), torch.no_grad():
            for func, args, kwargs, result, kernel in self.operations:
                again = kernel(*args, **kwargs)
                for old, new in zip(tree_leaves(result), tree_leaves(again), strict=True):
                    if isinstance(old, Tensor) and not func._schema.is_mutable:
                        old.copy_(new)


@contextmanager
def capture(graph, *_):
    token = capturing.set(graph)
    try:
        with torch.random.fork_rng(devices=[]):  # a capture draws no numbers
            yield
    finally:
        capturing.reset(token)


def refuse_in_capture(what):
    if capturing.get() is not None:
        raise RuntimeError(f"CUDA error: {what} is not permitted when stream is capturing")
