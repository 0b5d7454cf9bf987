"""Count of what a pretended GPU is given to do: kernels, and waits for it."""

from contextlib import contextmanager
from unittest import mock

import pretend_device
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

FREE = {
    "detach", "empty", "empty_like", "empty_strided", "new_empty", "_unsafe_view", "alias",
}  # fmt: skip
"""Operations that start no kernel; views don't either."""
WAITS = {"_local_scalar_dense", "nonzero", "equal"}
"""Operations whose result is needed on the CPU."""


class GPUWork(TorchDispatchMode):
    """Context that counts the kernels a GPU is given, and how often the CPU waits for it."""

    def __init__(self):
        super().__init__()
        self.launches = self.waits = self.blocking_copies = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if pretend_device._is_composite(func):
            with self:  # in inference mode, composite operations arrive whole
                return func._op_dk(pretend_device._COMPOSITE, *args, **(kwargs or {}))
        tensors = list(pretend_device._tensors(args))
        on_gpu = any(map(pretend_device._gpu_of, tensors))
        name = func._schema.name.removeprefix("aten::")
        if on_gpu and not func.is_view and name not in FREE:
            self.launches += 1
            self.waits += name in WAITS
            if name in ("copy_", "index"):  # they take a tensor of the CPU too
                self.blocking_copies += not all(map(pretend_device._gpu_of, tensors))
        return func(*args, **(kwargs or {}))


@contextmanager
def gpu_work():
    """Count inside the context, within :func:`pretend_device.pretend_gpus`."""
    move = pretend_device._Move.forward
    work = GPUWork()

    def counted(ctx, x, device):
        work.waits += pretend_device._device_of(x).type == "cuda" and device.type == "cpu"
        return move(ctx, x, device)

    def numpy(x, *args, **kwargs):
        work.waits += pretend_device._device_of(x).type == "cuda"
        return pretend_device._numpy(x, *args, **kwargs)

    def to(x, *args, **kwargs):
        moved = pretend_device._to(x, *args, **kwargs)
        is_sent = pretend_device._gpu_of(moved) and not pretend_device._gpu_of(x)
        work.blocking_copies += bool(is_sent) and not kwargs.get("non_blocking")
        return moved

    with (
        mock.patch.object(pretend_device._Move, "forward", staticmethod(counted)),
        mock.patch.dict(pretend_device._CALLS, {Tensor.numpy: numpy, Tensor.to: to}),
        work,
    ):
        yield work
