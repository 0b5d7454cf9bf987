"""Cores and memory that this process may use."""

from contextlib import suppress
from pathlib import Path

import psutil

_CGROUP_FILES = {
    "": ("memory.max", "memory.current", "inactive_file"),
    "memory": ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"),
}
"""By controller of cgroup 2 and 1: the files of limit and use, and the key of the file cache."""


def available_cores() -> int:
    """Return the number of cores that this process may use, within a container's quota."""
    from joblib import cpu_count  # which takes a tenth of a second

    return int(cpu_count())


def available_memory(
    cgroups: Path = Path("/sys/fs/cgroup"), membership: Path = Path("/proc/self/cgroup")
) -> int:
    """Return the bytes that are free on this machine, and in this container or SLURM job."""
    free: int = psutil.virtual_memory().available
    for controller, (limit, use, cache) in _CGROUP_FILES.items():
        own_group = _own_group(membership, controller)
        for group in (own_group, *own_group.parents):  # the limit of each parent holds too
            folder = cgroups / controller / group
            with suppress(OSError, ValueError):  # no limit is the text "max"
                maximum = int((folder / limit).read_text())
                lines = (folder / "memory.stat").read_text().splitlines()
                statistics = dict(line.split() for line in lines)
                used = int((folder / use).read_text()) - int(statistics[cache])
                free = min(free, max(maximum - used, 0))
    return free


def _own_group(membership: Path, controller: str) -> Path:
    """Return this process's cgroup, relative to the root group; see cgroups(7)."""
    for line in membership.read_text().splitlines() if membership.is_file() else ():
        _, controllers, group = line.split(":", 2)
        if controller in controllers.split(","):
            return Path(group.lstrip("/"))
    return Path()
