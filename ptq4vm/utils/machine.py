"""Cores and memory that this process may use."""

import ctypes
import math
import os
import sys
from contextlib import suppress
from pathlib import Path

_CGROUPS = {
    "memory.max": ("memory.current", "memory.stat", "inactive_file"),
    "memory/memory.limit_in_bytes": (
        "memory/memory.usage_in_bytes",
        "memory/memory.stat",
        "total_inactive_file",
    ),
}
"""Files of cgroup 2 and 1: by limit, the use, and the part of it that is a cache of files."""


def available_cores() -> int:
    """Return the number of cores that this process may use.

    Containers limit the CPU time of a process group, and leave all cores visible to it.
    """
    cores = os.cpu_count() or 1
    if hasattr(os, "sched_getaffinity"):  # on Linux
        cores = len(os.sched_getaffinity(0))
    limit = _container_limit()
    return cores if limit is None else min(cores, limit)


def _container_limit(root: Path = Path("/sys/fs/cgroup")) -> int | None:
    """Return the number of cores whose time the container may use, rounded up; None for all."""
    try:
        quota, period = (root / "cpu.max").read_text().split()  # version 2
    except (OSError, ValueError):
        try:
            quota = (root / "cpu/cpu.cfs_quota_us").read_text()  # version 1
            period = (root / "cpu/cpu.cfs_period_us").read_text()
        except OSError:
            return None
    if quota == "max" or int(quota) <= 0:
        return None
    return math.ceil(int(quota) / int(period))


def available_memory(
    meminfo: Path = Path("/proc/meminfo"), cgroups: Path = Path("/sys/fs/cgroup")
) -> int | None:
    """Return the bytes that are free in this container and on this machine; None if unknown.

    On macOS, half of the installed memory counts as free.
    """
    if sys.platform == "win32":
        return _available_on_windows()
    if sys.platform == "darwin":
        # macOS fills its memory with caches, and compresses idle programs when more is needed.
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2
    free = []
    with suppress(OSError):  # not on Linux
        free.append(1024 * _read_table(meminfo)["MemAvailable"])
    for limit, (use, details, cache) in _CGROUPS.items():
        with suppress(OSError, ValueError):  # no limit is the text "max"
            maximum = int((cgroups / limit).read_text())
            used = int((cgroups / use).read_text()) - _read_table(cgroups / details)[cache]
            free.append(max(maximum - used, 0))
    return min(free, default=None)


def _available_on_windows() -> int | None:
    # MEMORYSTATUSEX has eight words: its size, the total and the available memory, and others.
    status = (ctypes.c_uint64 * 8)(64)
    has_answered = ctypes.windll.kernel32.GlobalMemoryStatusEx(status)  # type: ignore[attr-defined]
    return status[2] if has_answered else None


def _read_table(path: Path) -> dict[str, int]:
    """Read a file with a name and a number on each line."""
    lines = [line.replace(":", "").split() for line in path.read_text().splitlines()]
    return {words[0]: int(words[1]) for words in lines}
