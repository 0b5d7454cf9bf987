"""Processes that load data ahead, and the memory that they need."""

import gc
import os
import shutil
import sys
import warnings
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_leaves

from ptq4vm.utils import distributed
from ptq4vm.utils.machine import available_cores, available_memory

_SHARED_MEMORY = Path("/dev/shm")
_USUAL = 4
"""Number of processes for a GPU. Composing a sequence takes 0.3 s, its passes on the GPU less."""

if hasattr(os, "register_at_fork"):
    # A fork must not collect its parent's garbage: a video decoder or a session of ONNX Runtime
    # would wait forever for threads that the fork doesn't have.
    os.register_at_fork(after_in_child=gc.freeze)


def choose_workers(count: int | None, on_gpu: bool) -> int:
    """Return the number of processes that load data.

    Args:
        count: Number that the user chose; None for a few on a GPU, which would wait for the clips
            otherwise, and none on a CPU, whose cores are busy.
        on_gpu: True if the float model or the fit runs on a GPU.
    """
    if count is not None or not on_gpu:
        return count or 0
    cores = available_cores() // distributed.world_size()
    return max(0, min(_USUAL, cores - 2))  # which launch kernels and pin batches


def worker_options(
    count: int, make_batch: Callable[[], Any] = tuple, is_pinned: bool = False
) -> dict[str, Any]:
    """Return options of a DataLoader for at most ``count`` worker processes; none but on Linux.

    They are forks, since sources may hold unpicklable objects, such as the float network's forward
    pass. On macOS forks are unsafe, on Windows there are none. There are fewer where the shared
    memory is too small, through which they pass their batches.

    Args:
        count: Number of processes.
        make_batch: Makes a batch, whose size is that of all; by default they take no memory.
        is_pinned: True if batches are copied to pinned memory, and so are in memory twice.
    """
    count = count if sys.platform == "linux" else 0
    if count > 0 and _SHARED_MEMORY.is_dir():
        size = sum(part.nbytes for part in tree_leaves(make_batch()) if isinstance(part, Tensor))
        free = shutil.disk_usage(_SHARED_MEMORY).free
        memory = available_memory()
        if is_pinned and memory is not None:
            free = min(free, memory // 2)
        free //= distributed.world_size()
        # Each worker has two batches under way, and the trainer two in use.
        fitting = max(0, (free // max(size, 1) - 2) // 2)
        if fitting < count:
            _warn_of_shared_memory(count)
        count = min(count, fitting)
    return {"num_workers": count, "multiprocessing_context": "fork" if count else None}


@cache
def _warn_of_shared_memory(count: int) -> None:
    if distributed.is_main_process():
        warnings.warn(
            f"{_SHARED_MEMORY} is too small for {count} processes that load data, so fewer are "
            "used, which may be slower. Start Docker containers with --shm-size=8g or --ipc=host.",
            stacklevel=3,
        )
