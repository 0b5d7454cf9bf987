"""Time and memory of a command, in a process of its own."""

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from benchmarks.common import CONSOLE

# This process has used memory, which the system would count as that of its children.
_MEASURE = """\
import json, resource, subprocess, sys, time
begin = time.perf_counter()
status = subprocess.run(sys.argv[1:], stdout=sys.stderr).returncode
seconds, used = time.perf_counter() - begin, resource.getrusage(resource.RUSAGE_CHILDREN)
unit = 1 if sys.platform == "darwin" else 1024
print(json.dumps([used.ru_utime + used.ru_stime, seconds, used.ru_maxrss * unit / 1e9]))
sys.exit(status)
"""


class Cost(NamedTuple):
    """What a process has taken."""

    cpu_seconds: float
    seconds: float
    peak_gb: float


def measure_process(command: Sequence[str], cache: Path) -> Cost:
    """Run a command with a cache folder of its own, and return what it has taken.

    Raises:
        SystemExit: It failed; the message ends with its last line.
    """
    CONSOLE.print(*command[3:], soft_wrap=True, markup=False)
    done = subprocess.run(
        [sys.executable, "-c", _MEASURE, *command],
        env={**os.environ, "PTQ4VM_CACHE": str(cache)}, capture_output=True, text=True, check=False,
    )  # fmt: skip
    if done.returncode:
        *_, last = done.stderr.strip().splitlines() or [""]
        raise SystemExit(f"{' '.join(command)} failed with status {done.returncode}: {last}")
    return Cost(*json.loads(done.stdout))
