"""Ends all processes of a run when one of them fails or is lost."""

import atexit
import faulthandler
import os
import signal
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress

from torch import distributed

from ptq4vm.utils.distributed import gather, is_main_process, rank, world_size
from ptq4vm.utils.processes import is_running, parent_process, process_id, this_process

_BROKEN = ("gloo", "NCCL", "Connection closed by peer", "Connection reset by peer", "Broken pipe")
"""Substrings that identify a broken connection in the message of a generic RuntimeError."""

_PATIENCE = 2.0
"""Seconds to wait for a process to end after its connections are closed."""

_GRACE = 5.0
"""Grace period, in seconds, for a process to exit before it is killed."""

_joint = 0
"""Number of active runs, fits and tests that need all ranks to stay alive ("joint work")."""

_known: list[str] = []
"""Names of all processes of this run by rank, from :func:`ptq4vm.utils.processes.this_process`."""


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
