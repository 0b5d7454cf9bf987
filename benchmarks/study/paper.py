"""The comparison of arXiv 2506.10840: its figures beside what is measured here.

For each width, runs of `ptq4vm quantize` have the paper's rows, from lightning_configs/paper/; the
same rows on the grids that our recipes have; and our method. All have the paper's calibration set,
steps, epochs and batches, times `--scale`. Several run side by side, each with its log in the run's
folder. A killed run continues with the same command. The table of all finished runs is printed, and
written to `table.md` in the folder of this scale and seed.

    python -m benchmarks.study.paper --root ROOT --scale 1/200
"""

import math
from argparse import Namespace
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from fractions import Fraction
from itertools import product
from pathlib import Path
from statistics import harmonic_mean
from typing import Any

import torch
from rich.progress import track

from benchmarks.common import CONSOLE, CORES, make_parser, markdown, quantize, read_recipe
from ptq4vm.phases import BlockReconstructionSettings
from ptq4vm.recipes import recipes_folder
from ptq4vm.reporting.coverage import caption, read_coverage
from ptq4vm.reporting.results import ResultRow, read_rows
from ptq4vm.reporting.tables import format_number
from ptq4vm.settings.defaults import biq_defaults
from ptq4vm.settings.qconfig import parse_bits
from ptq4vm.utils.files import atomic_write, read_json

PAPER = recipes_folder().parent / "paper"
WIDTHS = ("W8A8", "W4A8", "W4A4")
FAMILIES = ("brecq", "qdrop")
"""Rows that follow from one block reconstruction, on the published grids and on ours.

Our method's rows run with the last."""
STEPS = ("", "_gac", "_gac_ofa")
"""Configurations of a family in lightning_configs/paper/, whose last row is the method."""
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
    data: dict[str, Any] = read_recipe(PAPER / "base.yaml")["data"]
    if args.scale < SMALL_BELOW:
        data |= SMALL
    if args.size is not None:
        data["height"], data["width"] = args.size
    for name in COUNTS:
        if getattr(args, name) is not None:
            data[name] = getattr(args, name)
    data |= {"root": str(args.root), "seed": args.seed}
    data["evaluation"] = args.evaluation or data["evaluation"]
    named = {name: getattr(args, name) for name in FOLDERS if getattr(args, name)}
    data["source"] = {"class_path": data["source"], "init_args": named}
    folder = args.output / f"{str(args.scale).replace('/', '-')}-{args.seed}"
    jobs = product(FAMILIES[::-1], args.bits)  # the longest runs first
    with ThreadPoolExecutor(args.jobs) as pool:
        runs = [pool.submit(run, bits, family, data, args, folder) for family, bits in jobs]
        for done in track(as_completed(runs), "runs", total=len(runs), console=CONSOLE):
            CONSOLE.print(f"{done.result()} done")
    table: list[ResultRow] = []
    scored = ""
    for bits, family in product(WIDTHS, FAMILIES):
        metrics = run_folder(folder, bits, family) / "metrics.json"
        if metrics.is_file():
            rows = read_rows(metrics)
            table += rows[1:] if table else rows
            scored = caption(read_coverage(read_json(metrics)["meta"], metrics))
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
    parser.add_argument("--seed", type=int, default=0, help="seed of sequences and order")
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
    """Run a family of rows; return the run's folder."""
    config = {**configuration(bits, family), "data": data, "scale": str(args.scale)}
    return quantize(config, run_folder(folder, bits, family), args.jobs)


def size(text: str) -> tuple[int, int]:
    """Parse HxW."""
    height, width = map(int, text.split("x"))
    return height, width


def configuration(bits: str, family: str) -> dict[str, Any]:
    """Return the paper's settings with the rows of a family.

    Args:
        bits: one width.
        family: ``brecq`` or ``qdrop``, as published and on our grids; our method's follow the
            latter.
    """
    config = read_recipe(PAPER / "base.yaml")
    grids: dict[str, Any] = {
        "placement": "deploy",
        "activation_grid": "affine",
        "range_method": "mse",
        "depthwise_granularity": "per_channel",
        "weight_grid": biq_defaults(bits, solves=True)["weight_grid"],
    }
    rows: dict[str, Any] = {}
    for method in (f"{family}{step}" for step in STEPS):
        *_, row = read_recipe(PAPER / f"{method}.yaml")["rows"].values()
        rows[method] = row
        on_our_grids = {**row, "title": f"{row['title']}, our grids"}
        if start := row.get("start"):
            on_our_grids["start"] = f"{start}_grids"
        else:
            on_our_grids["qconfig"] = grids
        rows[f"{method}_grids"] = on_our_grids
    if family == FAMILIES[-1]:
        blocks = vars(BlockReconstructionSettings().chosen(bits))
        rows["ours_biq"] = {"title": "our BIQ", "qconfig": grids, "options": blocks}
    return {**config, "bits": [bits], "rows": rows}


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
        body.append([row.name, row.bits, row.placement, *map(format_number, numbers)])
    return markdown(headings, body, names=3)


if __name__ == "__main__":
    main()
