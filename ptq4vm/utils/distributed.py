"""Collective operations on torch.distributed; without a process group there is one process."""

import atexit
import faulthandler
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeVar

from torch import Tensor, distributed
from torch.utils._pytree import tree_map_only

from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.processes import is_running, parent_process, process_id, this_process

Result = TypeVar("Result")
Items = TypeVar("Items", bound=Sequence[Any])

_BROKEN = ("gloo", "NCCL", "Connection closed by peer", "Connection reset by peer", "Broken pipe")
"""Markers of broken connections in messages of plain RuntimeErrors."""

_PATIENCE = 2.0
"""Seconds to wait for a process to end after its connections are closed."""

_GRACE = 5.0
"""Seconds in which a process can end by itself before it is killed."""

_joint = 0
"""Number of runs, fits and tests under way in which no process can end before the others."""

_known: list[str] = []
"""Names of all processes of this run by rank, from :func:`ptq4vm.utils.processes.this_process`."""


def world_size() -> int:
    """Return the number of processes."""
    return (
        distributed.get_world_size()
        if distributed.is_available() and distributed.is_initialized()
        else 1
    )


def rank() -> int:
    """Return the rank of this process; 0 without a process group, see :func:`is_main_process`."""
    return distributed.get_rank() if world_size() > 1 else 0


def shard(items: Items) -> Items:
    """Return this process's share, a strided slice; shares differ in length by at most one."""
    return items[rank() :: world_size()]  # type: ignore[return-value]


def gather(value: Result) -> list[Result]:
    """Gather the values of all processes, in order of rank; a collective call.

    Tensors in lists, tuples and dictionaries arrive on the CPU, since processes use different
    devices. With a single process, the value is returned unchanged.
    """
    if world_size() == 1:
        return [value]
    values: list[Any] = [None] * world_size()
    distributed.all_gather_object(values, tree_map_only(Tensor, Tensor.cpu, value))
    return values


def gather_shards(items: Sequence[Result]) -> list[Result]:
    """Return the items of all processes in their order before :func:`shard`; a collective call."""
    shares = gather(list(items))
    return [own[turn] for turn in range(len(shares[0])) for own in shares if turn < len(own)]


def merge(values: Mapping[str, Result]) -> dict[str, Result]:
    """Return the dictionaries of all processes as one; a collective call."""
    return {name: value for shard in gather(values) for name, value in shard.items()}


def together(work: Callable[[], Result]) -> Result:
    """Run work in every process; if it fails in one, raise in all, so that none waits forever.

    Raises:
        PTQ4VMError: another process failed.
        Exception: the error of this process's work.
    """
    result, mistake = None, None
    try:
        result = work()
    except Exception as error:
        mistake = error
    failed = gather(None if mistake is None else f"{type(mistake).__name__}: {mistake}")
    if mistake is not None:
        raise mistake
    for number, message in enumerate(failed):
        if message is not None:
            raise PTQ4VMError(f"Process {number} failed: {message}")
    return result  # type: ignore[return-value]


def run_on_main(work: Callable[..., Any], *arguments: Any) -> None:
    """Run work in rank 0 while the others wait; errors as for :func:`together`."""
    together(lambda: work(*arguments) if rank() == 0 else None)


def broadcast_from_main(work: Callable[..., Result], *arguments: Any) -> Result:
    """Run work in rank 0, and return its result in every process; errors as for :func:`together`.

    Use it to look for files that rank 0 writes. On NFS, a machine that has looked for a file
    remembers for up to a minute that it was missing.
    """
    result = together(lambda: work(*arguments) if rank() == 0 else None)
    return gather(result)[0]  # type: ignore[return-value]


def main_process_first(work: Callable[[], Result]) -> Result:
    """Run work in rank 0 and then in the others, which can use its files; see :func:`together`."""
    result = together(lambda: work() if rank() == 0 else None)
    others = together(lambda: work() if rank() > 0 else None)
    return others if rank() > 0 else result  # type: ignore[return-value]


def leave() -> None:
    """End the process group. Afterwards, each process works alone."""
    global _joint
    _joint = 0
    if world_size() > 1:
        distributed.destroy_process_group()


def introduce(jointly: bool = True) -> None:
    """Exchange process names, so that a lost process can be named later; a collective call.

    Args:
        jointly: All processes work together until :func:`end_joint_work` or :func:`leave`. If the
            first process ends before that, the others on its machine are killed.
    """
    global _joint
    _joint += jointly
    _known[:] = gather(this_process())
    if world_size() > 1:
        atexit.unregister(_end_joint_run)
        atexit.register(_end_joint_run)
    if rank() > 0:
        _begin_to_watch(_known[0])


def end_joint_work() -> None:
    """End the joint work that the last :func:`introduce` began."""
    global _joint
    _joint = max(0, _joint - 1)


def end_run(status: int = 1) -> None:
    """End this process and the others within seconds, after an error in this one.

    The others wait in an operation that this process never began. With NCCL, this process would
    wait for them too: at exit, Lightning destroys the process group, which takes all ranks.
    Call this from an exit handler, when the error is printed.

    Args:
        status: exit status of this process, by which W&B marks its run as failed.
    """
    if world_size() > 1 and rank() == 0:
        _wait_for_end(_others(), _PATIENCE)  # they may have errors of their own to print
        end_others()
    if "wandb" in sys.modules and rank() == 0:
        # W&B's own exit handler doesn't see a returned status, and the timer would cut its upload.
        sys.modules["wandb"].teardown(status)
    if world_size() == 1:
        return
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):  # closed
            stream.flush()
    # In the first process, other loggers still write. This timer needs no lock of the interpreter.
    seconds = _GRACE if rank() == 0 else _PATIENCE
    faulthandler.dump_traceback_later(seconds, exit=True, file=os.open(os.devnull, os.O_WRONLY))


def _end_joint_run() -> None:
    if _joint and world_size() > 1:
        end_run()


def follow_starter() -> None:
    """Let a process that Lightning has started end with the first one, which is its parent.

    From :func:`introduce` on, it ends with the first process only during joint work.
    """
    # torchrun sets RANK too, and ends its processes itself.
    if int(os.environ.get("LOCAL_RANK", 0)) > 0 and "RANK" not in os.environ:
        _begin_to_watch(parent_process())


def _begin_to_watch(first: str) -> None:
    is_watched = any(thread.name == _watch.__name__ for thread in threading.enumerate())
    if is_running(first) and not is_watched:
        threading.Thread(target=_watch, args=(first,), name=_watch.__name__, daemon=True).start()


def _watch(first: str) -> None:
    """Kill this process shortly after the first one was lost.

    While it waits in an NCCL call, it can't notice that or handle a signal, and would keep its GPU
    for half an hour. This thread still runs.
    """
    while world_size() > 1 or not _known:
        first = _known[0] if _known else first
        if (_joint or not _known) and not is_running(first):
            time.sleep(_GRACE)
            if _joint or not _known:
                os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(0.5)


def lost(error: BaseException) -> str | None:
    """Name the lost process that broke a connection, or else quote the error; None for others."""
    broken = isinstance(error, distributed.DistError) or any(mark in str(error) for mark in _BROKEN)
    if not isinstance(error, RuntimeError) or not broken:
        return None
    # Connections close shortly before the process ends.
    end = time.monotonic() + _PATIENCE
    while not (gone := _gone()) and time.monotonic() < end:
        time.sleep(0.05)
    if not gone:  # NCCL couldn't start, or the lost process is on another machine
        return f"the processes of this run can't communicate: {str(error).strip().rstrip('.')}"
    names = [
        f"rank {number} of {len(_known)} (pid {process_id(_known[number])})" for number in gone
    ]
    return f"{' and '.join(names)} was lost"


def is_main_process() -> bool:
    """Return True for rank 0, also before there is a process group.

    Without a group, the environment variables of torchrun, Lightning or SLURM decide.
    """
    if world_size() > 1:
        return rank() == 0
    # torchrun sets LOCAL_RANK too, and SLURM's PROCID is that of the shell which Lightning was
    # started from.
    for names in (("RANK",), ("LOCAL_RANK", "NODE_RANK"), ("SLURM_PROCID",)):
        if names[0] in os.environ:
            return all(int(os.environ.get(name, 0)) == 0 for name in names)
    return True


def is_first_left() -> bool:
    """Return whether all processes of lower rank have ended."""
    before = _known.index(this_process()) if this_process() in _known else 0
    return len([number for number in _gone() if number < before]) == before


def end_others() -> None:
    """End the other processes on this machine from rank 0: first with SIGTERM, then with SIGKILL.

    A process that waits in an NCCL call can't handle SIGTERM.
    """
    others = _others()
    if not others or not is_main_process():
        return
    # Lightning kills this process once it sees that one which it started has ended by a signal.
    with suppress(ValueError):  # outside of the main thread
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    for number in (signal.SIGTERM, signal.SIGKILL):
        for process in filter(is_running, others):
            with suppress(ProcessLookupError):
                os.kill(process_id(process), number)
        _wait_for_end(others, _GRACE)


def _others() -> list[str]:
    """Return the names of the other processes of this run that run on this machine."""
    return [process for process in _known if process != this_process() and is_running(process)]


def _wait_for_end(processes: Sequence[str], seconds: float) -> None:
    end = time.monotonic() + seconds
    while any(map(is_running, processes)) and time.monotonic() < end:
        time.sleep(0.05)


def _gone() -> list[int]:
    return [number for number, process in enumerate(_known) if is_running(process) is False]
