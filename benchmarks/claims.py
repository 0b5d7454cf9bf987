"""The claims of arXiv 2506.10840, measured with the shipped fits: a table of docs/results.md.

Each row is a fit, run with several seeds and scored against the float model on held-out people.
Rows that are compared share their start, clips and seed. A killed benchmark continues with the same
command. Other options go to every fit.

    python benchmarks/claims.py --root DATA

DATA is the folder of `ptq4vm data`.
"""

import subprocess
from argparse import Namespace
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import geometric_mean
from typing import NamedTuple

from clips import PROGRAM
from common import make_parser, markdown, measured, publish
from results import score_others

from ptq4vm.data.sources.base import HELD_OUT_FOLDER
from ptq4vm.model_files import FINAL_CHECKPOINT
from ptq4vm.reporting.camera_noise import noise_ratio, worst_first
from ptq4vm.reporting.row_files import values_by_frame


class Row(NamedTuple):
    """A fit, the row that it starts from, and the row that it is compared with."""

    title: str
    seeds: int
    options: str
    start: str | None = None
    against: str | None = None


GAC_OFA = "--config=fit/gac_ofa_w4a4.yaml"
ROWS = {
    "qdrop": Row("QDrop", 3, "--config=fit/qdrop_w4a4.yaml"),
    "qdrop_gac": Row("QDrop + GAC", 3, f"{GAC_OFA} --model.flow_weight=0", "qdrop", "qdrop"),
    "qdrop_ofa": Row("QDrop + GAC + OFA", 3, GAC_OFA, "qdrop", "qdrop_gac"),
    "brecq": Row("BRECQ", 2, "--config=fit/brecq_w4a4.yaml"),
    "brecq_ofa": Row("BRECQ + GAC + OFA", 2, GAC_OFA, "brecq", "brecq"),
}
HEADINGS = ("difference", "worst clip", "flicker")
FRAMES = 4

Scores = tuple[float, float, float]
"""One model's scores in the order of ``HEADINGS``, in multiples of camera noise."""


def main() -> None:
    """Run the fits, and write their table."""
    parser = make_parser(__doc__)
    parser.add_argument("--root", type=Path, required=True, help="folder of the data")
    parser.add_argument("--others", type=Path, help="videos of other people; ROOT/held_out")
    parser.add_argument("--output", type=Path, default=Path("runs/claims"), help="folder of fits")
    args, options = parser.parse_known_args()
    models = {
        f"{name}-{seed}": fit(name, seed, args, options)
        for name, row in ROWS.items()
        for seed in range(row.seeds)
    }
    folder = score_others(models, args.others or args.root / HELD_OUT_FOLDER, args.output, FRAMES)
    scores = {
        name: [read_scores(folder, f"{name}-{seed}") for seed in range(row.seeds)]
        for name, row in ROWS.items()
    }
    publish("results.md", {"claims": table(scores)})


def fit(name: str, seed: int, args: Namespace, options: Sequence[str]) -> Path:
    """Run a row's fit unless it is finished; return its model."""
    row, folder = ROWS[name], args.output / f"{name}-{seed}"
    if not any(folder.rglob(FINAL_CHECKPOINT)):
        command = [*PROGRAM, "fit", *row.options.split(), f"--data.root={args.root}"]
        command += [f"--seed_everything={seed}", f"--trainer.default_root_dir={folder}"]
        if row.start is not None:
            command.append(f"--model.checkpoint={args.output / f'{row.start}-{seed}'}")
        subprocess.run([*command, "--trainer.limit_val_batches=0", *options], check=True)
    return next(folder.rglob(FINAL_CHECKPOINT))


def read_scores(folder: Path, model: str) -> Scores:
    """Return a model's scores from the folder of :func:`score_others`."""
    errors, noise = values_by_frame(folder / model), values_by_frame(folder / "noise")
    return (
        measured(noise_ratio(errors, noise)),
        max(worst_first(errors, noise).values()),
        measured(noise_ratio(errors, noise, "dtssd_to_float")),
    )


def table(scores: Mapping[str, Sequence[Scores]]) -> str:
    """Return each row's mean scores, each followed by its change in every seed."""
    body = []
    for name, row in ROWS.items():
        cells = [row.title]
        pairs = list(zip(scores[name], scores[row.against], strict=True)) if row.against else []
        for column in range(len(HEADINGS)):
            changes = [100 * (after[column] / before[column] - 1) for after, before in pairs]
            cells.append(f"{geometric_mean(seed[column] for seed in scores[name]):.2f}")
            cells.append(", ".join(f"{change:+z.0f}" for change in changes))
        body.append(cells)
    headings = [text for heading in HEADINGS for text in (heading, "change by seed, %")]
    return markdown(["method", *headings], body)


if __name__ == "__main__":
    main()
