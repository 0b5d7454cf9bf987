"""Wall time by part, memory and time of a step for the shipped fits, next to an earlier checkout.

Each fit runs alone, as a command, with an empty cache: plainly, with `replay`, and in the earlier
checkout. GAC starts from the QDrop that ran in the same way.

    python -m benchmarks.gpu.fits --root DATA
    python -m benchmarks.gpu.fits --root DATA --against OLD --fits biq_w8a8

Other options go to every fit.
"""

import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.common import CONSOLE, PROGRAM, make_parser
from benchmarks.gpu import step_times
from ptq4vm.model_files import find_checkpoint, record_of
from ptq4vm.utils.files import read_json, write_json

FITS = ("biq_w8a8", "biq_w4a4", "qdrop_w4a4", "gac_ofa_w4a4")
HERE = Path(__file__).parent


def main() -> int:
    """Run the fits, and write the rows of the table after each."""
    parser = make_parser(__doc__)
    parser.add_argument("--root", default="builtin", help="folder of the data")
    parser.add_argument("--against", type=Path, help="an earlier checkout")
    parser.add_argument("--fits", nargs="+", default=FITS, help="names of files in fit/")
    parser.add_argument("--output", type=Path, default=Path("runs/gpu/fits/rows.json"), help="file")
    args, options = parser.parse_known_args()
    root = args.root if args.root == "builtin" else Path(args.root).resolve()
    options.append(f"--data.root={root}")
    ways = {"plain": (HERE.parents[1], [*options, "--model.replay=false"])}
    ways["replayed"] = HERE.parents[1], options
    if args.against:
        ways["earlier"] = args.against.resolve(), options
    rows = []
    for fit in args.fits:
        for name, (checkout, of_way) in ways.items():
            row, steps = measure(fit, checkout, args.output.parent / name, of_way)
            rows.append({"name": f"`{fit}`, {name}", **row})
            for stage, milliseconds in steps.items():
                rows.append({"name": f"`{fit}`, {name}, a step of {stage}", "ms": milliseconds})
            write_json(args.output, {"rows": rows})
            CONSOLE.print(rows[-1 - len(steps) :], markup=False, soft_wrap=True)
    return 0


def measure(
    fit: str, checkout: Path, folder: Path, options: Sequence[str]
) -> tuple[dict[str, Any], dict[str, float]]:
    """Run a fit in a folder; return its figures, and the milliseconds of a step by stage."""
    folder.mkdir(parents=True, exist_ok=True)
    paths = [str(checkout), str(HERE), *filter(None, [os.environ.get("PYTHONPATH")])]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(paths)}
    command = [*PROGRAM, "fit", f"--config={checkout / 'lightning_configs/fit' / fit}.yaml"]
    command += ["--trainer.callbacks+=step_times.StepTimes", *options]
    with TemporaryDirectory(dir=folder) as cache:
        command.append(f"--data.cache_dir={Path(cache).resolve()}")
        begin = time.perf_counter()
        subprocess.run(command, cwd=folder, env=environment, check=True)
        seconds = time.perf_counter() - begin
    run = folder / "runs" / fit
    steps = read_json(run / step_times.FILE)
    parts = record_of(find_checkpoint(run)).get("seconds", {})  # an earlier version has none
    return {"seconds": seconds, **parts, "peak GB": steps["bytes"] / 1e9}, steps["ms"]


if __name__ == "__main__":
    sys.exit(main())
