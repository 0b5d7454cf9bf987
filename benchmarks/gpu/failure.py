"""Seconds until a command on several GPUs ends after one of its processes has failed.

With NCCL, the failed process and the others could wait for each other. Only GPUs show whether they
do. The command fails by the callback `parts.Failing`.

    python -m benchmarks.gpu.failure --output FILE -- COMMAND...
"""

import sys
import time
from pathlib import Path

from benchmarks.common import CONSOLE, make_parser
from benchmarks.gpu.parts import FAILURE, run_process
from ptq4vm.utils.files import write_json

MOST = 30
"""Seconds after the failure in which the command has to end."""


def main() -> int:
    """Run the command; return 1 if it doesn't end in time, or without the error, else 0."""
    parser = make_parser(__doc__)
    parser.add_argument("--output", type=Path, required=True, help="file of the row")
    parser.add_argument("command", nargs="+", help="arguments of Python")
    args = parser.parse_args()
    args.output.parent.mkdir(parents=True, exist_ok=True)
    log = args.output.with_suffix(".log")
    status = run_process(args.command, log, 200)
    end = time.time()
    text = log.read_text()
    CONSOLE.print(text, markup=False)
    if FAILURE not in text or status == 0:
        CONSOLE.print(f"The process didn't fail as it should: status {status}", markup=False)
        return 1
    *_, moment = text.partition(FAILURE)[2].split(maxsplit=1)[:1]
    seconds = end - float(moment)
    row = {"name": "end of a run after one process has failed", "seconds": seconds}
    write_json(args.output, {"rows": [row]})
    CONSOLE.print(f"ended {seconds:.0f} s after the failure, with status {status}")
    return int(status is None or seconds > MOST)


if __name__ == "__main__":
    sys.exit(main())
