"""The comparison of arXiv 2506.10840: its figures beside what is measured here.

For each width, runs of `ptq4vm quantize` have the paper's rows, from the recipe `paper`; the
same rows on the grids that our recipes have; and our method. All have the paper's calibration set,
steps, epochs and batches, times `--scale`. Several run side by side, each with its log in the run's
folder. A killed run continues with the same command. The table of all finished runs is printed, and
written to `table.md` in the folder of this scale and these seeds, with means over them.

    python -m benchmarks.study.paper --root ROOT --scale 1/200
"""

import math
import os
import subprocess
import sys
from argparse import Namespace
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from fractions import Fraction
from itertools import product
from pathlib import Path
from statistics import fmean, harmonic_mean
from typing import Any

import torch
import yaml
from rich.progress import track

from benchmarks.common import CONSOLE, CORES, QUANTIZE, make_parser, markdown
from ptq4vm.errors import PTQ4VMError
from ptq4vm.recipes import find_recipe, read_settings, recipes_folder
from ptq4vm.results.coverage import caption
from ptq4vm.results.rows import Fidelity, ResultRow
from ptq4vm.results.run_index import read_finished_run
from ptq4vm.settings.batches import BATCH_ARGUMENTS
from ptq4vm.settings.defaults import biq_defaults
from ptq4vm.settings.qconfig import parse_bits
from ptq4vm.utils.files import atomic_write
from ptq4vm.utils.terminal import format_number

BIQ, GAC = (read_settings(recipes_folder().parent / f"published/{x}.yaml") for x in ("biq", "gac"))
WIDTHS = ("W8A8", "W4A8", "W4A4")
FAMILIES = ("brecq", "qdrop")
"""Rows that follow from one block reconstruction, on the published grids and on ours.

Our method's rows run with the last."""
TITLES = {
    "brecq": "BRECQ",
    "qdrop": "QDrop",
    "gac": "+ GAC",
    "ofa": "+ OFA",
    "grids": "on our grids",
}
"""Words of the table for the parts of a row's name."""
SMALL_BELOW = Fraction(1, 50)
"""Below this scale, calibration and evaluation are smaller than published, by default."""
SMALL = {
    "height": 64, "width": 96, "num_sequences": 8, "seq_length": 2, "eval_clips": 3,
    "eval_frames": 3,
}  # fmt: skip
COUNTS = {
    "num_sequences": "calibration sequences",
    "seq_length": "frames of each sequence",
    "eval_clips": "evaluation clips",
    "eval_frames": "frames scored of each clip",
}
"""Further settings of the data that can be given."""
FOLDERS = ("foregrounds", "backgrounds")
PUBLISHED: dict[tuple[str, str], tuple[float, float, float]] = {
    ("float", "W32A32"): (6.08, 1.47, 1.36),
    ("qdrop_gac_ofa", "W8A8"): (6.03, 1.29, 1.46),
    ("qdrop_gac_ofa", "W4A8"): (10.61, 4.28, 2.34),
    ("qdrop_gac_ofa", "W4A4"): (20.81, 11.17, 3.77),
    ("brecq", "W4A4"): (168.34, 161.61, 5.10),
    ("brecq_gac", "W4A4"): (50.75, 39.84, 8.01),
    ("brecq_gac_ofa", "W4A4"): (46.16, 27.29, 3.15),
    ("qdrop", "W4A4"): (24.36, 18.02, 4.70),
    ("qdrop_gac", "W4A4"): (22.01, 11.85, 3.96),
}
"""The paper's figures by method and bits: ``PUBLISHED_METRICS``, on other clips than ours."""
PUBLISHED_METRICS = ("mad", "mse", "dtssd")
METRICS = {"mad": "MAD", "mse": "MSE", "grad": "Grad", "conn": "Conn", "dtssd": "dtSSD"}


def main() -> None:
    """Run the widths and print their table."""
    args = arguments()
    data = {name: value for name, value in BIQ["data"].items() if name not in BATCH_ARGUMENTS}
    if args.scale < SMALL_BELOW:
        data |= SMALL
    if args.size is not None:
        data["height"], data["width"] = args.size
    for name in COUNTS:
        if getattr(args, name) is not None:
            data[name] = getattr(args, name)
    data |= {"root": str(args.root)}
    data["evaluation"] = args.evaluation or "evaluation"
    named = {name: getattr(args, name) for name in FOLDERS if getattr(args, name)}
    data["source"] = {"class_path": "ptq4vm.data.Composites", "init_args": named}
    folder = args.output / "-".join([*str(args.scale).split("/"), *map(str, args.seeds)])
    jobs = product(FAMILIES[::-1], args.bits)  # the longest runs first
    with ThreadPoolExecutor(args.jobs) as pool:
        runs = [pool.submit(run, bits, family, data, args, folder) for family, bits in jobs]
        for done in track(as_completed(runs), "runs", total=len(runs), console=CONSOLE):
            CONSOLE.print(f"{done.result()} done")
    table: list[ResultRow] = []
    scored = ""
    for bits, family in product(WIDTHS, FAMILIES):
        with suppress(PTQ4VMError):  # these bits haven't been run
            finished = read_finished_run(run_folder(folder, bits, family))
            table += [*([] if table else finished.rows[:1]), *mean_rows(finished.rows[1:])]
            scored = caption(finished.coverage)
    conditions = (
        f"Scale {args.scale}, {data['num_sequences']} calibration sequences of "
        f"{data['seq_length']} frames of {data['width']}×{data['height']} pixels. {scored}"
    )
    text = f"{conditions}\n\n{paper_table(table)}\n"
    with atomic_write(folder / "table.md") as part:
        part.write_text(text)
    CONSOLE.print(f"{text}\nWritten to {folder / 'table.md'}", soft_wrap=True, markup=False)


def arguments() -> Namespace:
    """Return the options of the command line."""
    parser = make_parser(__doc__)
    parser.add_argument(
        "--root", type=Path, required=True, help="data root with foregrounds, backgrounds, ..."
    )
    for name in (*FOLDERS, "evaluation"):
        parser.add_argument(f"--{name}", help="folder below the root, if it has several")
    parser.add_argument(
        "--scale", type=Fraction, default=Fraction(1), help="share of the published lengths, 1/100"
    )
    small = "{height}x{width}, {num_sequences}, {seq_length}, {eval_clips} and {eval_frames}"
    parser.epilog = (
        "The last five are 288x512, 64, 4, all and all by default, as published, but below a scale "
        f"of {SMALL_BELOW} {small.format(**SMALL)}."
    )
    parser.add_argument("--bits", nargs="+", default=WIDTHS, choices=WIDTHS, help="widths")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0], help="of sequences and order")
    parser.add_argument("--output", type=Path, default=Path("runs/paper"), help="folder of runs")
    jobs = 1 if torch.accelerator.is_available() else min(CORES, len(WIDTHS) * len(FAMILIES))
    parser.add_argument(
        "--jobs", type=int, default=jobs, help="runs side by side; one for each core without a GPU"
    )
    parser.add_argument("--size", type=size, help="HxW of calibration frames")
    for name, text in COUNTS.items():
        parser.add_argument(f"--{name}", type=int, help=text)
    return parser.parse_args()


def run_folder(folder: Path, bits: str, family: str) -> Path:
    """Return the folder of a run."""
    return folder / f"{bits}-{family}".lower()


def run(bits: str, family: str, data: dict[str, Any], args: Namespace, folder: Path) -> Path:
    """Run a family of rows in a process of its own, with a log; return the run's folder.

    Raises:
        SystemExit: It failed; the message ends with that of the process.
    """
    output = run_folder(folder, bits, family)
    recipe, log = output.with_suffix(".yaml"), output.with_suffix(".log")
    rows = list_rows(bits, family, args.scale)
    for row in rows.values():
        row["options"] |= {f"data.{name}": value for name, value in data.items()}
    with atomic_write(recipe) as part:
        part.write_text(yaml.safe_dump({"seeds": args.seeds, "rows": rows}, sort_keys=False))
    CONSOLE.print(f"{output}: see {log}", soft_wrap=True)
    options = [f"--recipe={recipe}", f"--bits={bits}", f"--output={output}", "--export=false"]
    environment = {**os.environ, "OMP_NUM_THREADS": str(max(1, CORES // args.jobs))}
    with log.open("w") as out:
        command = [sys.executable, *QUANTIZE, *options]
        done = subprocess.run(command, stdout=out, stderr=out, env=environment, check=False)
    if done.returncode:
        *_, last = log.read_text().strip().splitlines() or [""]
        raise SystemExit(f"{output} failed with status {done.returncode}; see {log}: {last}")
    return output


def size(text: str) -> tuple[int, int]:
    """Parse HxW."""
    height, width = map(int, text.split("x"))
    return height, width


def list_rows(bits: str, family: str, scale: Fraction) -> dict[str, dict[str, Any]]:
    """Return the rows of a family, with the published steps, epochs and batches times ``scale``.

    Args:
        bits: one width.
        family: ``brecq`` or ``qdrop``, as published and on our grids. Our BIQ follows QDrop.
        scale: share of the published lengths.
    """

    def scaled(published: dict[str, Any], *keys: str) -> dict[str, Any]:
        counts: dict[str, Any] = {"trainer.check_val_every_n_epoch": 1000}
        for key in keys:
            section, name = key.split(".")
            counts[key] = max(1, round(published[section][name] * scale))
        return counts

    of_biq = scaled(BIQ, "data.batch_size", "data.steps_per_epoch")
    of_gac = scaled(GAC, "data.batch_size", "trainer.max_epochs")
    grids = {
        "model.qconfig.placement": "deploy",
        "model.qconfig.activation_grid": "affine",
        "model.qconfig.range_method": "mse",
        "model.qconfig.depthwise_granularity": "per_channel",
        "model.qconfig.weight_grid": biq_defaults(bits, solves=True)["weight_grid"],
    }
    rows = {}
    for name, row in read_settings(find_recipe("paper"))["rows"].items():
        if not name.startswith(family):
            continue
        options = row.get("options", {}) | (of_gac if "start" in row else of_biq)
        rows[name] = {**row, "options": options}
        if "start" in row:
            rows[f"{name}_grids"] = {
                **row,
                "start": f"{row['start']}_grids",
                "options": {**options},
            }
        else:
            rows[f"{name}_grids"] = {**row, "options": options | grids}
    if family == FAMILIES[-1]:
        rows["our_BIQ"] = {"config": "fit/biq_w8a8.yaml", "options": of_biq | grids}
    return rows


def mean_rows(rows: Sequence[ResultRow]) -> list[ResultRow]:
    """Return a row for each method, with the mean scores of its seeds."""
    by_method: dict[str, list[ResultRow]] = {}
    for row in rows:
        by_method.setdefault(row.method.rpartition("_seed")[0], []).append(row)
    means = []
    for method, seeds in by_method.items():
        numbers = [row.numbers() for row in seeds]
        mean = {name: fmean(each[name] for each in numbers) for name in numbers[0]}
        fidelity = Fidelity(mean.get("mad_to_float"), mean.get("dtssd_to_float"))
        means.append(seeds[0]._replace(method=method, metrics=mean, fidelity=fidelity))
    return means


def paper_table(rows: Sequence[ResultRow]) -> str:
    """Return the rows with the paper's columns and figures, in Markdown.

    Args:
        rows: of the float network first, then of all widths.
    """
    headings = ["row", "bits", "", "eff. GFLOPs", "MB", *METRICS.values(), "MAD to float"]
    headings += [f"paper: {METRICS[name]}" for name in PUBLISHED_METRICS]
    size = rows[0].cost.size_mb or math.nan
    body = []
    for row in rows:
        flops = (row.cost.effective_flops or math.nan) / 1e9
        # The paper's share of the float network's size and operations.
        share = harmonic_mean(parse_bits(row.bits)) / 32
        measured = [row.metrics.get(name) for name in METRICS]
        to_float = None if row.fidelity is None else row.fidelity.mad
        published = PUBLISHED.get((row.method, row.bits), (None,) * len(PUBLISHED_METRICS))
        numbers = [flops, size * share, *measured, to_float, *published]
        title = " ".join(TITLES.get(word, word) for word in row.method.split("_"))
        body.append([title, row.bits, row.placement, *map(format_number, numbers)])
    return markdown(headings, body, names=3)


if __name__ == "__main__":
    main()
