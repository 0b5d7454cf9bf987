"""Wall time of the full fits with one process and with several.

Each fit starts with an empty cache, and each process has one CPU thread or one GPU. The machine
must be idle. Finished measurements are kept, so the same command continues a killed benchmark.

    python -m benchmarks.speed.scaling --root DATA
    python -m benchmarks.speed.scaling --root DATA --accelerator gpu --devices 1 2 4

DATA is the folder of `ptq4vm data`. The job `is_net` needs the folder `package` of notebook 06 in
the working directory, and is left out without it.
"""

import os
import shutil
from argparse import Namespace
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from benchmarks.common import CONSOLE, PROGRAM, make_parser, markdown
from benchmarks.speed.processes import measure_process
from ptq4vm.models import fetch_weights
from ptq4vm.results.run_folder import find_runs, read_run
from ptq4vm.utils.files import cache_folder, read_json, write_json

JOBS = {
    "biq_w8a8": ("fit/biq_w8a8.yaml",),
    "biq_w4a4": ("fit/biq_w4a4.yaml",),
    "qdrop_w4a4": ("fit/qdrop_w4a4.yaml",),
    "gac_ofa_w4a4": ("fit/gac_ofa_w4a4.yaml",),
    "is_net": ("fit/biq_w8a8.yaml", "--network=benchmarks.speed.trained.is_net"),
}
"""Configuration and options of each job. GAC starts from the model of `qdrop_w4a4`."""


def main() -> None:
    """Time the jobs, and write their table."""
    parser = make_parser(__doc__)
    parser.add_argument("--root", type=Path, required=True, help="folder of the data")
    parser.add_argument("--accelerator", choices=("cpu", "gpu"), default="cpu")
    parser.add_argument("--devices", type=int, nargs="+", default=[1, 2], help="numbers to compare")
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=JOBS, help="by default all")
    parser.add_argument("--output", type=Path, default=Path("runs/scaling"), help="folder of fits")
    args, options = parser.parse_known_args()  # all others are options of the fits
    if args.accelerator == "gpu" and torch.cuda.device_count() < max(args.devices):
        CONSOLE.print(f"Nothing is measured: this needs {max(args.devices)} GPUs.")
        return
    os.environ["OMP_NUM_THREADS"] = "1"
    jobs = [job for job in args.jobs if job != "is_net" or Path("package").is_dir()]
    body = []
    for job in jobs:
        results = [measure(job, devices, args, options) for devices in args.devices]
        config, *network = JOBS[job]
        cells = [f"`{config}`", "IS-Net, 256×256" if network else "RVM"]
        cells += [f"{result['seconds']:.0f}" for result in results]
        cells.append(f"{results[-1]['seconds'] / results[0]['seconds']:.2f}")
        body.append(cells + [f"{result['difference']:.2f}" for result in results])
    seconds = [f"seconds, {devices}" for devices in args.devices]
    differences = [f"difference, {devices}" for devices in args.devices]
    table = markdown(["fit", "model", *seconds, "ratio", *differences], body, names=2)
    CONSOLE.print(table, soft_wrap=True, markup=False)


def measure(job: str, devices: int, args: Namespace, options: list[str]) -> dict[str, float]:
    """Return the wall time of a fit, its cost, and its difference to float on held-out people."""
    folder = args.output / args.accelerator / f"{job}-{devices}"
    stored = folder / "cost.json"
    if not stored.is_file():
        shutil.rmtree(folder, ignore_errors=True)
        config, *network = JOBS[job]
        command = [*PROGRAM, "fit", f"--config={config}", *network, f"--data.root={args.root}"]
        command += [f"--trainer.accelerator={args.accelerator}", f"--trainer.devices={devices}"]
        command += [f"--trainer.default_root_dir={folder}", *options]
        if job.startswith("gac"):
            start = folder.with_name(f"qdrop_w4a4-{args.devices[0]}")
            command.append(f"--model.checkpoint={start}")
        with TemporaryDirectory() as cache:
            cost = measure_process(command, fresh_cache(Path(cache)))
        (fit,) = find_runs(folder)
        row = read_run(fit).rows[-1]
        difference = row.held_out_noise_ratio or row.noise_ratio
        write_json(stored, {**cost._asdict(), "difference": difference})
    return read_json(stored)  # type: ignore[no-any-return]


def fresh_cache(folder: Path) -> Path:
    """Return a new cache that has the official weights, but no graphs."""
    weights = fetch_weights("rvm_mobilenetv3")
    path = folder / "cache" / weights.relative_to(cache_folder())
    path.parent.mkdir(parents=True)
    shutil.copy(weights, path)
    return folder / "cache"


if __name__ == "__main__":
    main()
