"""The claims of arXiv 2506.10840, measured: the study of the paper in docs/results.md.

A study is a file of lightning_configs/compare/, run with several seeds. `ablation` gets one more
weight of OFA, and `motion` is OFA on longer windows of faster videos, from the ablation's BIQ. Rows
are scored against the true alpha of the root's evaluation clips, and against the float network on
other people. Rows that are compared share their start, clips and seed.

A killed benchmark continues with the same command. Each run's log is beside its folder.

    python benchmarks/claims.py --root DATA --studies published_gac published_grids

DATA is the folder of `ptq4vm data`.
"""

from argparse import Namespace
from collections.abc import Mapping, Sequence
from itertools import islice
from pathlib import Path
from statistics import fmean, geometric_mean
from typing import Any

import cv2
from common import make_parser, markdown, measured, publish, quantize_all
from results import score_others

from ptq4vm.data.sources import HELD_OUT_FOLDER
from ptq4vm.recipes import read_recipe, recipes_folder
from ptq4vm.reporting.camera_noise import noise_ratio
from ptq4vm.reporting.paired import paired_change
from ptq4vm.reporting.row_files import values_by_frame
from ptq4vm.video import open_frames
from ptq4vm.video.folders import find_clips

COMPARE = recipes_folder().parent / "compare"
STRONG = {"title": "BIQ + GAC + OFA × 10", "start": "biq", "options": {"flow_weight": 0.5}}
"""A row with ten times the published weight of OFA."""
WINDOW, HASTE, HASTY_FRAMES = 4, 3, 12
"""Of the study of motion: frames of a step, speed of the videos, and frames kept of each."""
SEEDS = {"published_gac": 3, "published_grids": 3, "ablation": 5, "motion": 3, "eight_bits": 3}
"""Number of seeds by study."""
AGAINST = {
    "published_gac": {"gac": "qdrop", "ofa": "gac"},
    "published_grids": {"gac": "qdrop", "ofa": "gac"},
    "ablation": {
        "brecq_gac": "brecq", "brecq_ofa": "brecq_gac",
        "qdrop_gac": "qdrop", "qdrop_ofa": "qdrop_gac",
        "biq_gac": "biq", "biq_ofa": "biq_gac", "biq_strong": "biq_gac",
    },
    "motion": {"gac": "biq", "strong": "gac"},
    "eight_bits": {"published": "qdrop", "no_ofa": "qdrop", "no_truth": "qdrop"},
}  # fmt: skip
"""By study: for each row, the row that it is compared with."""
HEADINGS = ("MAD", "dtSSD", "held-out difference", "held-out flicker")

Scores = list[float]
"""Of one model, as in ``HEADINGS``."""


def main() -> None:
    """Run the studies, their seeds side by side, and write their tables."""
    parser = make_parser(__doc__)
    parser.add_argument("--root", type=Path, required=True, help="data, with true alpha to score")
    parser.add_argument("--videos", help="folder of the videos below the root; by default all")
    parser.add_argument("--others", type=Path, help="videos of other people; ROOT/held_out")
    parser.add_argument("--seeds", type=int, nargs="+", help="by default 5 or 3, by study")
    parser.add_argument("--studies", nargs="+", choices=SEEDS, default=SEEDS, help="to run")
    parser.add_argument("--output", type=Path, default=Path("runs/claims"), help="folder of runs")
    args = parser.parse_args()
    args.others = args.others or args.root / HELD_OUT_FOLDER
    if "motion" in args.studies:
        speed_up(args.root / (args.videos or "people"), args.output / "hasty")
    for study in args.studies:
        numbers = args.seeds or range(SEEDS[study])
        configs = {args.output / f"{study}-{n}": configuration(study, n, args) for n in numbers}
        runs = quantize_all(configs)
        seeds = [score(run, configs[run], args) for run in runs]
        if len(seeds) > 1:  # an interval needs two
            rows = next(iter(configs.values()))["rows"]
            publish("results.md", {study: table(seeds, rows, AGAINST[study])})


def speed_up(videos: Path, folder: Path) -> None:
    """Write every third frame of each video's beginning: the same people, with more motion."""
    if folder.is_dir():
        return
    part = folder.with_suffix(".part")
    for number, path in enumerate(find_clips(videos, photographs=False)[0]):
        clip = part / f"{number:04}"
        clip.mkdir(parents=True, exist_ok=True)
        frames = islice(open_frames(path), 0, HASTE * HASTY_FRAMES, HASTE)
        for time, frame in enumerate(frames):
            cv2.imwrite(str(clip / f"{time:02}.png"), cv2.cvtColor(frame, cv2.COLOR_RGB2BGR))
    part.rename(folder)


def configuration(study: str, seed: int, args: Namespace) -> dict[str, Any]:
    """Return the configuration of a study's run."""
    config = read_recipe(COMPARE / ("ablation.yaml" if study == "motion" else f"{study}.yaml"))
    config["trainer"] = {"devices": 1}  # more would share the steps of an epoch
    data = config["data"]
    data |= {"root": str(args.root), "seed": seed}
    data["source"]["init_args"]["videos"] = args.videos
    if study == "ablation":
        config["rows"]["biq_strong"] = STRONG
    if study == "motion":
        start = args.output / f"ablation-{seed}" / "w4a4" / "biq.safetensors"
        config["rows"] = {
            "biq": {"title": "BIQ", "checkpoint": str(start)},
            "gac": {"title": "BIQ + GAC", "start": "biq"},
            "strong": STRONG,
        }
        config["gac_epochs"] = 2  # of twice as many frames
        config["gac"]["window"] = data["seq_length"] = WINDOW
        data["source"]["init_args"] = {"videos": str((args.output / "hasty").resolve())}
    return config


def score(run: Path, config: Mapping[str, Any], args: Namespace) -> dict[str, Scores]:
    """Return the scores of a run's rows: relative to the float network, and to camera noise."""
    rows = {name: run / config["bits"][0].lower() / name for name in config["rows"]}
    models = {f"{run.name}-{name}": row for name, row in rows.items()}
    others = score_others(models, args.others, args.output, config["data"]["eval_frames"])
    noise = values_by_frame(others / "noise")
    scores = {}
    for name, row in rows.items():
        errors = values_by_frame(others / f"{run.name}-{name}")
        scores[name] = [
            mean_of(row, "mad") / mean_of(run / "float", "mad"),
            mean_of(row, "dtssd") / mean_of(run / "float", "dtssd"),
            measured(noise_ratio(errors, noise)),
            measured(noise_ratio(errors, noise, "dtssd_to_float")),
        ]
    return scores


def mean_of(row: Path, metric: str) -> float:
    """Return the geometric mean of a metric over the clips, so that no hard clip decides it."""
    return geometric_mean(fmean(clip[metric]) for clip in values_by_frame(row).values())


def table(
    seeds: Sequence[Mapping[str, Scores]],
    rows: Mapping[str, Mapping[str, Any]],
    against: Mapping[str, str],
) -> str:
    """Return each row's scores, each with the confidence interval of its change in percent."""
    body = []
    for name, row in rows.items():
        cells = [row["title"]]
        for column in range(len(HEADINGS)):
            scores = [seed[name][column] for seed in seeds]
            interval = ""
            if name in against:
                change = paired_change(scores, [seed[against[name]][column] for seed in seeds])
                interval = f"{100 * change.low:+z.0f} to {100 * change.high:+z.0f}"
            cells += [f"{geometric_mean(scores):.2f}", interval]
        body.append(cells)
    headings = [text for heading in HEADINGS for text in (heading, "change, %")]
    return markdown(["method", *headings], body)


if __name__ == "__main__":
    main()
