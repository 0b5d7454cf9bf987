"""Print the quality of the recipes, and of published methods and other tools with equal effort.

Scored are videos of people held out from calibration, by the distance of alpha, and of its flicker,
to the float network's: the geometric mean over the videos, as a multiple of that by camera noise.
Several seeds give a mean and a range.

Methods: known ones and a recipe's own calibrate on the same frames, with the same few steps a block
and the recipe's bits and grids; all else is as published. At 8 bits, other tools quantize too.
Recipes: each at its full length; the table has all seeds that have run, and with `--others` also
the distances on another folder of videos.

A killed benchmark continues with the same command. Each run's log is beside its folder.

    python benchmarks/results.py --root ROOT
    python benchmarks/results.py --root ROOT --recipes quick w8a8 --methods  # no methods
    python benchmarks/results.py --root ROOT --scale 1/50  # a trial
"""

from argparse import Namespace
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from fractions import Fraction
from pathlib import Path
from typing import Any

import lightning.pytorch as L
from common import (
    CORES,
    make_parser,
    markdown,
    measured,
    print_table,
    quantize,
    quantize_all,
    runs_at_a_time,
    seed_cells,
)

from ptq4vm import load_model
from ptq4vm.calibration import make_teacher
from ptq4vm.cli.commands.evaluate_job import open_clips
from ptq4vm.data.sources.base import HELD_OUT_FOLDER
from ptq4vm.flow import create_flow
from ptq4vm.phases.fitting.matting_module import MattingModule, NoisyFrames
from ptq4vm.recipes import find_recipe, read_recipe
from ptq4vm.reporting.camera_noise import noise_ratio
from ptq4vm.reporting.results import read_rows
from ptq4vm.reporting.row_files import values_by_frame, write_sorted_json
from ptq4vm.reporting.run_folder import FRAMES
from ptq4vm.utils.digests import short_hash

NOT_RETRAINED = "w4a4_not_retrained"
"""Stands for the recipe `w4a4` with a `retrain_factor` of 0."""
RECIPES = {
    "quick": 3, "w8a8": 3, "w4a8": 3, "w4a4_mixed": 1, "w4a4": 3,
    NOT_RETRAINED: 1,
}  # fmt: skip
"""Number of seeds by recipe."""
WIDTHS = ("w8a8", "w4a8")
"""Recipes whose bits and grids the methods share; each has a table."""
STEPS, SEQUENCES, SEEDS = 50, 16, 3
"""Of the methods: steps a block, calibration sequences, and seeds."""
SCORED = 8
"""Scored frames of each video."""
HELD_OUT = ["book", "learn", "school", "walk", "hungry", "want", "china", "curtains", "drive"]
"""Held-out clips of a root without the folder held_out: two signers, and three backgrounds."""
QDROP: dict[str, Any] = {
    "granularity": "block", "learn_rounding": True, "rounding": "adaround", "rounding_lr": 5e-2,
    "rounding_weight": 0.01, "warmup": 0.2, "learn_scales": True, "scale_lr": 1e-3,
    "absolute_scales": False, "drop_prob": 0.5, "scale_inputs": False, "affine_lr": 0.0,
    "flow": "dis", "flow_weights": None, "retrain_factor": None, "retrain_rounding_lr": None,
    "retrain_scale_lr": None, "retrain_affine_lr": None, "solver": None,
}  # fmt: skip
"""All options of block reconstruction, so that none is the recipe's.

Learning rates are for some fifty steps a block; the published ones are for 20,000.
"""
METHODS: dict[str, dict[str, Any]] = {
    "rtn": {
        "title": "round to nearest",
        "options": {**QDROP, "learn_rounding": False, "learn_scales": False},
    },
    "adaround": {
        "title": "AdaRound",
        "options": {**QDROP, "granularity": "layer", "learn_scales": False, "drop_prob": 0.0},
    },
    "brecq": {"title": "BRECQ", "options": {**QDROP, "drop_prob": 0.0}},
    "qdrop": {"title": "QDrop", "options": QDROP},
    "solver": {
        "title": "solver alone",
        "options": {**QDROP, "rounding": "solved", "rounding_lr": 0.0, "learn_scales": False},
    },
}
"""Rows of the known methods."""
TOOLS = {"minmax": "ONNX Runtime, min-max", "nncf": "NNCF"}
"""Rows of other tools, which quantize to W8A8, by their names in peers.py."""
OURS = "ours"
"""Title of the recipe's own method."""
MEASURES = {
    "first frame": ("mad_to_float", slice(1)),
    "settled frames": ("mad_to_float", slice(SCORED // 2, None)),
    "flicker": ("dtssd_to_float", slice(1, None)),
}
"""Columns of the tables: metrics, and the frames of each video that they are of."""
SPREAD = "settled, by seed"


def main() -> None:
    """Run methods and recipes, and write their tables."""
    parser = make_parser(__doc__)
    parser.add_argument("--root", type=Path, required=True, help="folder of the data")
    parser.add_argument("--methods", nargs="*", default=WIDTHS, help="widths of the methods")
    parser.add_argument("--recipes", nargs="*", default=RECIPES, help="recipe names")
    parser.add_argument("--videos", help="folder of the videos below the root, if it holds several")
    parser.add_argument("--others", type=Path, help="folder of videos of other people, for recipes")
    parser.add_argument(
        "--held_out", nargs="+", help="name patterns of clips to score in place of ROOT/held_out"
    )
    parser.add_argument("--seed", type=int, default=0, help="first seed of the sequences and order")
    parser.add_argument("--seeds", type=int, help="number of seeds; by default 3, or 1 by recipe")
    parser.add_argument(
        "--scale",
        type=Fraction,
        default=Fraction(1),
        help="share of the steps and clips, such as 1/50 for a trial",
    )
    parser.add_argument("--output", type=Path, default=Path("runs/results"), help="folder of runs")
    args = parser.parse_args()
    if args.scale != 1:
        args.output /= str(args.scale).replace("/", "-")
    if args.methods:
        for width, table in compare_methods(args).items():
            print_table(f"{width.upper()}:\n\n{table}")
    if args.recipes:
        print_table(compare_recipes(args))


def compare_methods(args: Namespace) -> dict[str, str]:
    """Run the methods for each width and seed, side by side; return the tables by width."""
    seeds = range(args.seed, args.seed + (args.seeds or SEEDS))
    with ThreadPoolExecutor(runs_at_a_time()) as pool:
        runs = {
            width: [pool.submit(run_methods, width, seed, args) for seed in seeds]
            for width in args.methods
        }
    tables = {}
    for width, runs_of_width in runs.items():
        rows: dict[str, list[list[float]]] = {}
        for run in runs_of_width:
            for title, values in run.result().items():
                rows.setdefault(title, []).append(values)
        body = [[title, *seed_cells(row, 1)] for title, row in rows.items()]
        tables[width] = markdown(["method", *MEASURES, SPREAD], body)
    return tables


def run_methods(width: str, seed: int, args: Namespace) -> dict[str, list[float]]:
    """Run all methods; return their distances by title, as multiples of those by camera noise."""
    config = configuration(width, args, num_sequences=SEQUENCES, seed=seed)
    config |= {"block_steps": STEPS, "block_global_batch_size": None}
    config["rows"] = {**METHODS, **config["rows"]}
    output = args.output / f"methods-{width}-{seed}"
    quantize(config, output, CORES)
    ours = own_row(config, output)
    rows = {method["title"]: ours.with_name(name) for name, method in METHODS.items()}
    if width == "w8a8":
        rows |= run_tools(config["data"], output.with_name(f"{output.name}-tools"))
    rows[OURS] = ours
    return {title: distances(row, output) for title, row in rows.items()}


def run_tools(data: dict[str, Any], output: Path) -> dict[str, Path]:
    """Quantize by other tools with the same data; return their rows by title."""
    # Sums that saturate without VNNI would be an error of the machine, not of the tool.
    config = {"data": data, "peers": list(TOOLS), "exact_sums": True}
    if not (output / "peers.json").is_file():
        quantize(config, output, CORES, [str(Path(__file__).with_name("peers.py"))])
    return {title: output / key for key, title in TOOLS.items()}


def compare_recipes(args: Namespace) -> str:
    """Run the recipes side by side; return the table of all that have run."""
    configs = {}
    for recipe in args.recipes:
        count = args.seeds or RECIPES.get(recipe, 1)
        for seed in range(args.seed, args.seed + count):
            configs[args.output / f"{recipe}-{seed}"] = configuration(recipe, args, seed=seed)
    quantize_all(configs)
    rows = {
        path.parent: own_row(configuration(recipe, args), path.parent)
        for recipe in dict.fromkeys([*RECIPES, *args.recipes])
        for path in sorted(args.output.glob(f"{recipe}-*/metrics.json"))
    }
    models = {run.name: row for run, row in rows.items()}
    others = score_others(models, args.others, args.output) if args.others else None
    values_by_recipe: dict[str, list[list[float]]] = {}
    for run, row in rows.items():
        values = distances(row, run)
        if others:
            values += distances(others / run.name, others)
        values.append(read_rows(run / "metrics.json")[-1].cost.size_mb or 0.0)
        recipe, _, _ = run.name.rpartition("-")
        values_by_recipe.setdefault(recipe, []).append(values)
    headings = ["recipe", *MEASURES]
    if others:
        headings += [f"others: {measure}" for measure in MEASURES]
    headings += ["MB", SPREAD]
    body = []
    for recipe, seeds in values_by_recipe.items():
        title = "`w4a4` without retraining" if recipe == NOT_RETRAINED else f"`{recipe}`"
        body.append([title, *seed_cells(seeds, 1)])
    return markdown(headings, body)


def score_others(
    rows: Mapping[str, Path], videos: Path, output: Path, frames: int = SCORED
) -> Path:
    """Score rows on the videos of other people, once; return the folder of distances by name."""
    folder = output / "others" / short_hash({"videos": str(videos.resolve()), "frames": frames})
    data, network = open_clips(videos, {"eval_frames": frames}), load_model("rvm_mobilenetv3")
    teacher = make_teacher(network)
    data.attach(teacher)
    data.add_references(teacher, create_flow("dis"))
    trainer = L.Trainer(devices=1, logger=False)
    for name, row in {"noise": None, **rows}.items():
        path = folder / f"{name}{FRAMES}"
        if path.is_file():
            continue
        if row is None:
            module: MattingModule = NoisyFrames(network)
        else:
            module = MattingModule(load_model(row.with_suffix(".safetensors")))
        trainer.test(module, datamodule=data, verbose=False)
        write_sorted_json(path, module.per_frame)
    return folder


def configuration(recipe: str, args: Namespace, **data: Any) -> dict[str, Any]:
    """Return a recipe's configuration for the data of the command line, with changes of its own."""
    config = read_recipe(find_recipe("w4a4" if recipe == NOT_RETRAINED else recipe))
    if recipe == NOT_RETRAINED:
        config["block_reconstruction"]["retrain_factor"] = 0
    # Checkpoints are scored; more devices would share the steps of an epoch.
    config |= {"export": False, "trainer": {"devices": 1}}
    config["data"] |= {"root": str(args.root), "eval_frames": SCORED, **data}
    if (args.root / HELD_OUT_FOLDER).is_dir() and not args.held_out:
        config["data"]["evaluation"] = HELD_OUT_FOLDER
    else:
        config["data"] |= {"held_out": args.held_out or HELD_OUT, "score_held_out": True}
    if args.videos:
        config["data"]["source"]["init_args"]["videos"] = args.videos
    if args.scale < 1:
        sequences = max(1, round(config["data"]["num_sequences"] * args.scale))
        config["data"] |= {"num_sequences": sequences, "eval_clips": 1}
        config["scale"] = str(args.scale)
    return config


def own_row(config: Mapping[str, Any], folder: Path) -> Path:
    """Return the last row of a recipe's run, the path of its files without their suffixes."""
    return folder / config["bits"][0].lower() / [*config["rows"]][-1]


def distances(row: Path, run: Path) -> list[float]:
    """Return a row's distances to the float network, as multiples of those by camera noise."""
    errors, noise = values_by_frame(row), values_by_frame(run / "noise")
    return [measured(noise_ratio(errors, noise, *measure)) for measure in MEASURES.values()]


if __name__ == "__main__":
    main()
