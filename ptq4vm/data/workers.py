"""Choice of the number of workers, limited by cores and shared memory."""

import gc
import math
import multiprocessing
import os
import shutil
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, Literal

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

from ptq4vm.utils import distributed
from ptq4vm.utils.machine import available_cores, available_memory

_SHARED_MEMORY = Path("/dev/shm")
_GPU_WORKERS = {"loading": 4, "composing": 16}
"""Most workers for a GPU, by default. Composing a sequence takes far longer than its GPU passes."""
_MOST_THREADS = 8
"""Most videos that are searched at once, by default. Each decoder keeps dozens of frames."""

if hasattr(os, "register_at_fork"):
    # A fork must not collect its parent's garbage: a video decoder or a session of ONNX Runtime
    # would wait forever for threads that the fork doesn't have.
    os.register_at_fork(after_in_child=gc.freeze)


def choose_workers(
    count: int | None, on_gpu: bool, work: Literal["loading", "composing"] = "loading"
) -> int:
    """Return the number of DataLoader workers.

    Args:
        count: Explicit worker count. None chooses a few workers for a GPU, which would otherwise
            wait for data, and none for a CPU, whose cores are already busy.
        on_gpu: True if the float model or the fit runs on a GPU.
        work: what the workers do with the sequences.
    """
    if count is not None or not on_gpu:
        return count or 0
    if multiprocessing.current_process().daemon:  # it may have no children
        return 0
    # Reserve two cores to launch kernels and pin batches.
    return max(0, min(_GPU_WORKERS[work], _own_cores() - 2))


def choose_threads(count: int | None) -> int:
    """Return how many videos to search at once: the explicit worker count, or the free cores."""
    return max(1, min(_MOST_THREADS, _own_cores()) if count is None else count)


def _own_cores() -> int:
    """Return this process's share of the cores."""
    processes = _local_processes()
    if not _is_slurm_task():
        return available_cores() // processes
    # srun usually binds a task to its share already.
    share = os.environ.get("SLURM_CPUS_PER_TASK") or (os.cpu_count() or 1) // processes
    return min(available_cores(), int(share))


def _local_processes() -> int:
    """Return the number of the job's processes on this machine, also before they connect."""
    if _is_slurm_task():
        return math.ceil(int(os.environ["SLURM_NTASKS"]) / int(os.environ.get("SLURM_NNODES", 1)))
    if "LOCAL_WORLD_SIZE" in os.environ:  # torchrun
        return int(os.environ["LOCAL_WORLD_SIZE"])
    # Lightning's launcher names no such number, but starts at most one process for each GPU.
    processes = distributed.world_size()
    return min(processes, torch.cuda.device_count() or processes)


def _is_slurm_task() -> bool:
    """Return whether SLURM has started the processes, and not a launcher within a task."""
    tasks = int(os.environ.get("SLURM_NTASKS", 1))
    return tasks > 1 and tasks >= distributed.world_size() and "LOCAL_WORLD_SIZE" not in os.environ


def worker_options(
    count: int, make_batch: Callable[[], Any] = tuple, is_pinned: bool = False, pools: int = 1
) -> dict[str, Any]:
    """Return DataLoader options for at most ``count`` workers. Workers are used only on Linux.

    Workers are forked, since sources may hold unpicklable objects such as the float model's forward
    function. Forking is unsafe on macOS and unavailable on Windows. Workers pass batches through
    shared memory, so their number is reduced if it is too small.

    Args:
        count: Maximum number of workers.
        make_batch: Returns a sample batch for measuring memory use. The default batch is empty.
        is_pinned: True if batches are copied to pinned memory, which doubles their memory use.
        pools: Number of loaders of this process that use the shared memory at once.
    """
    count = count if sys.platform == "linux" else 0
    if count > 0 and multiprocessing.current_process().daemon:
        message = "num_workers has no effect: a daemon process, as in a Pool, may have no children."
        warnings.warn(message, stacklevel=1)
        count = 0
    if count > 0 and _SHARED_MEMORY.is_dir():
        size = sum(part.nbytes for part in tree_leaves(make_batch()) if isinstance(part, Tensor))
        free = shutil.disk_usage(_SHARED_MEMORY).free
        if is_pinned:
            free = min(free, available_memory() // 2)
        free //= _local_processes() * pools
        # Each worker prefetches two batches, and the trainer holds two more.
        fitting = max(0, (free // max(size, 1) - 2) // 2)
        if fitting < count:
            _warn_of_shared_memory(count)
        count = min(count, fitting)
    return {"num_workers": count, "multiprocessing_context": "fork" if count else None}


@contextmanager
def forked_workers() -> Iterator[None]:
    """Fork the workers of the user's DataLoaders too, unless they name a start method.

    Python's default on Linux, the fork server, runs a script without a main guard again, with all
    its fits.
    """
    before = multiprocessing.get_start_method()
    if before == "forkserver":
        multiprocessing.set_start_method("fork", force=True)
    try:
        yield
    finally:
        multiprocessing.set_start_method(before, force=True)


@cache
def _warn_of_shared_memory(count: int) -> None:
    if distributed.is_main_process():
        warnings.warn(
            f"{_SHARED_MEMORY} is too small for {count} processes that load data, so fewer are "
            "used, which may be slower. Start Docker containers with --shm-size=8g or --ipc=host.",
            stacklevel=3,
        )
