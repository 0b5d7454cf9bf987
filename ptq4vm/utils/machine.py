"""Cores and memory that this process may use."""

from contextlib import suppress
from pathlib import Path

import psutil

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
    """Return the number of cores that this process may use, within a container's quota."""
    from joblib import cpu_count  # which takes a tenth of a second

    return int(cpu_count())


def available_memory(cgroups: Path = Path("/sys/fs/cgroup")) -> int:
    """Return the bytes that are free on this machine and in this container."""
    free: int = psutil.virtual_memory().available
    for limit, (use, details, cache) in _CGROUPS.items():
        with suppress(OSError, ValueError):  # no limit is the text "max"
            maximum = int((cgroups / limit).read_text())
            statistics = dict(line.split() for line in (cgroups / details).read_text().splitlines())
            used = int((cgroups / use).read_text()) - int(statistics[cache])
            free = min(free, max(maximum - used, 0))
    return free
