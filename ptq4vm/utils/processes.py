"""Names and memory of processes, and subprocesses that run no files of the current directory."""

import functools
import hashlib
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil

_CLOCK_JITTER = 200
"""Difference between two readings of one start time that counts as none, in 1/100 s."""


def this_process() -> str:
    """Return a unique name of this process: ``<machine>-<process id>-<start time>``."""
    return _name(os.getpid())


def parent_process() -> str:
    """Return the unique name of the process that started this one."""
    return _name(os.getppid())


def _name(pid: int) -> str:
    return f"{_machine()}-{pid}-{_started(pid)}"


def process_id(process: str) -> int:
    """Return the process id in a name from :func:`this_process`."""
    return int(process.split("-")[1])


def is_running(process: str) -> bool | None:
    """Return whether a process still runs; None if it is on another machine, or on Windows.

    Args:
        process: name from :func:`this_process`.
    """
    machine, pid, start = process.split("-")
    if machine != _machine() or sys.platform == "win32":  # whose ranks we can't signal
        return None
    try:
        is_zombie = psutil.Process(int(pid)).status() == psutil.STATUS_ZOMBIE
        return not is_zombie and abs(_started(int(pid)) - int(start)) <= _CLOCK_JITTER
    except psutil.NoSuchProcess:
        return False
    except psutil.AccessDenied:  # it runs as another user
        return True


def _started(pid: int) -> int:
    """Return a process's start in 1/100 s since boot, which setting the clock doesn't change."""
    boot_time = psutil.boot_time()
    return max(0, round(100 * (psutil.Process(pid).create_time() - boot_time)))


@functools.cache
def _machine() -> str:
    """Return 8 hexadecimal digits that identify the process id namespace: a host or a container."""
    space = socket.gethostname()
    with suppress(OSError):
        space += str(Path("/proc/self/ns/pid").readlink())
    return hashlib.sha256(space.encode()).hexdigest()[:8]


def peak_memory() -> float:
    """Return the peak resident memory of this process in bytes; 0 on Windows."""
    status = Path("/proc/self/status")
    if status.exists():
        # On Linux, ru_maxrss is inherited from the parent process; VmHWM isn't.
        return 1024.0 * int(status.read_text().partition("VmHWM:")[2].split()[0])
    try:
        import resource
    except ImportError:
        return 0.0
    unit = 1 if sys.platform == "darwin" else 1024
    return float(unit * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)


def python_program(*arguments: str) -> list[str]:
    """Return the command of this interpreter in isolated mode (``-I``).

    Modules are not imported from the current directory, PYTHONPATH or the user's site folder.
    """
    return [sys.executable, "-I", *arguments]


def run_program(
    command: Sequence[str], folder: Path, seconds: float | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a program to its end, without a shell and without input.

    Args:
        command: program and arguments. A bare name is searched only in the absolute entries of
            PATH, since empty and relative entries refer to the current directory.
        folder: working directory; should not be writable by others.
        seconds: timeout; None for no limit.

    Returns:
        Exit status and output.

    Raises:
        FileNotFoundError: the program doesn't exist.
        OSError: the program can't be started.
        subprocess.TimeoutExpired: the timeout expired, and the program was killed.
    """
    entries = os.environ.get("PATH", os.defpath).split(os.pathsep)
    path = os.pathsep.join(entry for entry in entries if Path(entry).is_absolute())
    program = shutil.which(command[0], path=path)
    if program is None or not Path(program).is_absolute():  # Windows adds the current directory
        raise FileNotFoundError(f"no program {command[0]} in the absolute folders of PATH")
    return subprocess.run(
        [program, *command[1:]],
        cwd=folder,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        timeout=seconds,
        check=False,
    )
