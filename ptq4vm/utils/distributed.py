"""Collective operations on torch.distributed. They also work without a process group."""

import atexit
import faulthandler
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from torch import Tensor, distributed
from torch.utils._pytree import tree_map_only

from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.processes import is_running, parent_process, process_id, this_process

_BROKEN = ("gloo", "NCCL", "Connection closed by peer", "Connection reset by peer", "Broken pipe")
"""Substrings that identify a broken connection in the message of a generic RuntimeError."""

_PATIENCE = 2.0
"""Seconds to wait for a process to end after its connections are closed."""

_GRACE = 5.0
"""Grace period, in seconds, for a process to exit before it is killed."""

_joint = 0
"""Number of active runs, fits and tests that need all ranks to stay alive ("joint work")."""

_is_alone = ContextVar("is_alone", default=False)

_known: list[str] = []
"""Names of all processes of this run by rank, from :func:`ptq4vm.utils.processes.this_process`."""


def world_size() -> int:
    """Return the number of processes that work together."""
    has_group = distributed.is_available() and distributed.is_initialized()
    return distributed.get_world_size() if has_group and not _is_alone.get() else 1


@contextmanager
def alone() -> Iterator[None]:
    """Let rank 0 do all of a job that ranks would otherwise share, while the others wait."""
    with _is_alone.set(True):
        yield


def rank() -> int:
    """Return the rank of this process; 0 without a process group, see :func:`is_main_process`."""
    return distributed.get_rank() if world_size() > 1 else 0


def shard[Items: Sequence[Any]](items: Items) -> Items:
    """Return this rank's shard, a strided slice. Shards differ in length by at most one."""
    return items[rank() :: world_size()]  # type: ignore[return-value]


def gather[Result](value: Result) -> list[Result]:
    """Gather the values of all processes, in order of rank; a collective call.

    Tensors in lists, tuples and dictionaries arrive on the CPU, since processes use different
    devices. With a single process, the value is returned unchanged.
    """
    if world_size() == 1:
        return [value]
    values: list[Any] = [None] * world_size()
    distributed.all_gather_object(values, tree_map_only(Tensor, Tensor.cpu, value))
    return values


def gather_shards[Result](items: Sequence[Result]) -> list[Result]:
    """Undo :func:`shard`: gather all items in their original order; a collective call."""
    shares = gather(list(items))
    return [own[turn] for turn in range(len(shares[0])) for own in shares if turn < len(own)]


def merge[Result](values: Mapping[str, Result]) -> dict[str, Result]:
    """Merge the dictionaries of all ranks; a collective call."""
    return {name: value for shard in gather(values) for name, value in shard.items()}


def run_on_all_ranks[Result](work: Callable[[], Result]) -> Result:
    """Run ``work`` on every rank. If one rank fails, raise on all ranks to avoid a deadlock.

    Raises:
        PTQ4VMError: another process failed.
        Exception: whatever ``work`` raised on this rank.
    """
    result, failure = None, None
    try:
        result = work()
    except Exception as error:
        failure = error
    failed = gather(None if failure is None else f"{type(failure).__name__}: {failure}")
    if failure is not None:
        raise failure
    for number, message in enumerate(failed):
        if message is not None:
            raise PTQ4VMError(f"Process {number} failed: {message}")
    return result  # type: ignore[return-value]


def run_on_main(work: Callable[..., Any], *arguments: Any) -> None:
    """Run ``work`` on rank 0 while the others wait. See :func:`run_on_all_ranks` for errors."""
    run_on_all_ranks(lambda: work(*arguments) if rank() == 0 else None)


def broadcast_from_main[Result](work: Callable[..., Result], *arguments: Any) -> Result:
    """Run ``work`` on rank 0 and broadcast its result. See :func:`run_on_all_ranks` for errors.

    Use this to check for files that rank 0 writes. An NFS client caches a failed lookup for up to a
    minute, so other machines might not see a new file.
    """
    result = run_on_all_ranks(lambda: work(*arguments) if rank() == 0 else None)
    return gather(result)[0]  # type: ignore[return-value]


def main_process_first[Result](work: Callable[[], Result]) -> Result:
    """Run ``work`` on rank 0 first, so that the other ranks can reuse the files it writes.

    See :func:`run_on_all_ranks` for errors.
    """
    result = run_on_all_ranks(lambda: work() if rank() == 0 else None)
    others = run_on_all_ranks(lambda: work() if rank() > 0 else None)
    return others if rank() > 0 else result  # type: ignore[return-value]


def leave() -> None:
    """Destroy the process group. Afterwards, each process works alone."""
    global _joint
    _joint = 0
    if world_size() > 1:
        distributed.destroy_process_group()


def register_ranks(joint_work: bool = True) -> None:
    """Exchange process names, so that a dead rank can be reported later; a collective call.

    Args:
        joint_work: Begin joint work, which lasts until :func:`end_joint_work` or :func:`leave`. If
            rank 0 exits during joint work, the other ranks on its machine are killed.
    """
    global _joint
    _joint += joint_work
    _known[:] = gather(this_process())
    if world_size() > 1:
        atexit.unregister(_end_joint_run)
        atexit.register(_end_joint_run)
    if rank() > 0:
        _start_watchdog(_known[0])


def end_joint_work() -> None:
    """End the joint work that the last :func:`register_ranks` began."""
    global _joint
    _joint = max(0, _joint - 1)


def end_run(status: int = 1) -> None:
    """Shut down all ranks within seconds after an error on this rank.

    The other ranks are blocked in a collective call that this rank never entered. With NCCL, this
    rank would hang too: Lightning destroys the process group at exit, and that needs all ranks.
    Call this from an exit handler, after the error has been printed.

    Args:
        status: exit status of this process. W&B uses it to mark the run as failed.
    """
    if world_size() > 1 and rank() == 0:
        _wait_for_end(_others(), _PATIENCE)  # Give the other ranks time to print their errors.
        end_others()
    if "wandb" in sys.modules and rank() == 0:
        # Finish the run now. W&B's exit handler can't see a returned status, and the timer below
        # would interrupt its upload. That handler still runs, and shuts W&B down.
        sys.modules["wandb"].finish(status)
    if world_size() == 1:
        return
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):  # The stream may be closed.
            stream.flush()
    # Rank 0 gets more time, since its loggers are still writing. The faulthandler timer fires
    # without the GIL.
    seconds = _GRACE if rank() == 0 else _PATIENCE
    faulthandler.dump_traceback_later(seconds, exit=True, file=os.open(os.devnull, os.O_WRONLY))


def _end_joint_run() -> None:
    if _joint and world_size() > 1:
        end_run()


def exit_with_parent() -> None:
    """Make a rank that Lightning launched exit when its parent, rank 0, dies.

    After :func:`register_ranks`, this applies only during joint work.
    """
    # Skip torchrun, which also sets RANK and terminates its workers itself.
    if int(os.environ.get("LOCAL_RANK", 0)) > 0 and "RANK" not in os.environ:
        _start_watchdog(parent_process())


def _start_watchdog(first: str) -> None:
    is_watched = any(thread.name == _watch.__name__ for thread in threading.enumerate())
    if is_running(first) and not is_watched:
        threading.Thread(target=_watch, args=(first,), name=_watch.__name__, daemon=True).start()


def _watch(first: str) -> None:
    """Kill this process shortly after rank 0 dies. This runs in a watchdog thread.

    A process that is blocked in an NCCL call can't notice a dead rank or handle a signal. Without
    the watchdog, it would hold its GPU for half an hour.
    """
    while world_size() > 1 or not _known:
        first = _known[0] if _known else first
        if (_joint or not _known) and not is_running(first):
            time.sleep(_GRACE)
            if _joint or not _known:
                os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(0.5)


def lost(error: BaseException) -> str | None:
    """Return a message for a communication error, or None for any other error.

    The message names the dead ranks if they are known, and quotes the error otherwise.
    """
    broken = isinstance(error, distributed.DistError) or any(mark in str(error) for mark in _BROKEN)
    if not isinstance(error, RuntimeError) or not broken:
        return None
    # Connections close shortly before the process ends.
    end = time.monotonic() + _PATIENCE
    while not (gone := _dead_ranks()) and time.monotonic() < end:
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
    # The order matters. torchrun sets LOCAL_RANK as well as RANK. Ranks that Lightning launches
    # inherit SLURM_PROCID from the parent shell.
    for names in (("RANK",), ("LOCAL_RANK", "NODE_RANK"), ("SLURM_PROCID",)):
        if names[0] in os.environ:
            return all(int(os.environ.get(name, 0)) == 0 for name in names)
    return True


def is_lowest_live_rank() -> bool:
    """Return whether all processes of lower rank have ended."""
    before = _known.index(this_process()) if this_process() in _known else 0
    return len([number for number in _dead_ranks() if number < before]) == before


def end_others() -> None:
    """On rank 0, terminate the other ranks on this machine with SIGTERM, then SIGKILL.

    A process that waits in an NCCL call can't handle SIGTERM.
    """
    others = _others()
    if not others or not is_main_process():
        return
    # Ignore SIGCHLD: Lightning kills this process if it sees that a child died from a signal.
    with suppress(ValueError):  # signal() works only in the main thread.
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    for number in (signal.SIGTERM, signal.SIGKILL):
        for process in filter(is_running, others):
            with suppress(ProcessLookupError):
                os.kill(process_id(process), number)
        _wait_for_end(others, _GRACE)


def _others() -> list[str]:
    """Return the process names of the other live ranks on this machine."""
    return [process for process in _known if process != this_process() and is_running(process)]


def _wait_for_end(processes: Sequence[str], seconds: float) -> None:
    end = time.monotonic() + seconds
    while any(map(is_running, processes)) and time.monotonic() < end:
        time.sleep(0.05)


def _dead_ranks() -> list[int]:
    return [number for number, process in enumerate(_known) if is_running(process) is False]
