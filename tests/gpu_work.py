"""Count of what a pretended GPU is given to do: kernels, and waits for it."""

from contextlib import contextmanager
from unittest import mock

import pretend_device
import torch
from pretend_graph import WAITS, PretendedGraph
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

FREE = {
    "detach", "empty", "empty_like", "empty_strided", "new_empty", "_unsafe_view", "alias",
}  # fmt: skip
"""Operations that start no kernel; views don't either."""


class GPUWork(TorchDispatchMode):
    """Context that counts what a GPU is given, and how often the CPU waits for it.

    A replayed graph is one launch. A copy to the GPU blocks unless it says otherwise.
    """

    def __init__(self):
        super().__init__()
        self.launches = self.waits = self.copies = self.blocking_copies = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if pretend_device._is_composite(func):
            with self:  # in inference mode, composite operations arrive whole
                return func._op_dk(pretend_device._COMPOSITE, *args, **(kwargs or {}))
        tensors = list(pretend_device._tensors(args))
        on_gpu = any(map(pretend_device._gpu_of, tensors))
        name = func._schema.name.removeprefix("aten::")
        if on_gpu and not func.is_view and name not in FREE:
            self.launches += 1
            self.waits += func._schema.name in WAITS
            # These take a tensor of the CPU too.
            if name in ("copy_", "index") and not all(map(pretend_device._gpu_of, tensors)):
                self.count_copy(is_blocking=True)
        return func(*args, **(kwargs or {}))

    def count_copy(self, is_blocking):
        self.copies += 1
        self.blocking_copies += is_blocking


@contextmanager
def gpu_work():
    """Count inside the context, within :func:`pretend_device.pretend_gpus`."""
    move, put = pretend_device._Move.forward, pretend_device._Functions.__torch_function__
    work, replays = GPUWork(), PretendedGraph.replays

    def counted(ctx, x, device):
        work.waits += pretend_device._device_of(x).type == "cuda" and device.type == "cpu"
        return move(ctx, x, device)

    def read(function):
        def call(x, *args, **kwargs):
            work.waits += pretend_device._device_of(x).type == "cuda"
            return function(x, *args, **kwargs)

        return call

    def to(x, *args, **kwargs):
        moved = pretend_device._to(x, *args, **kwargs)
        if pretend_device._gpu_of(moved) and not pretend_device._gpu_of(x):
            work.count_copy(is_blocking=not kwargs.get("non_blocking"))
        return moved

    def function(self, func, types, args=(), kwargs=None):
        result = put(self, func, types, args, kwargs)
        if func in (torch.tensor, Tensor.new_tensor) and pretend_device._gpu_of(result):
            work.count_copy(is_blocking=True)
        return result

    reads = {name: read(pretend_device._CALLS[name]) for name in (Tensor.numpy, Tensor.tolist)}
    with (
        mock.patch.object(pretend_device._Move, "forward", staticmethod(counted)),
        mock.patch.object(pretend_device._Functions, "__torch_function__", function),
        mock.patch.dict(pretend_device._CALLS, {**reads, Tensor.to: to}),
        work,
    ):
        yield work
    work.launches += PretendedGraph.replays - replays
