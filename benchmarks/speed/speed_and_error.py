"""What `fast` and smaller working sizes trade: the table and the chart of docs/results.md.

All figures are multiples of those of the recipe `w8a8` at its default working size, which
`speed.runtimes` measures. The models matte the same frames in turn, on one thread, so that a busy
machine slows all alike.

    python -m benchmarks.speed.speed_and_error --root DATA --w8a8 runs/w8a8 --fast runs/fast

DATA is the folder of `ptq4vm data`, on which the runs were calibrated. Of its held-out videos,
those of at least 1280x720 are scored.
"""

from argparse import Namespace
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from matplotlib.figure import Figure

from benchmarks import common
from benchmarks.common import make_parser, markdown, publish
from benchmarks.speed.side_by_side import errors, matte, read, score
from ptq4vm.matting import MatteFunction, open_model

SIZE = (720, 1280)
SIDES = (512, 448, 384, 256)
"""Working sizes; the first is the default."""
_TRUE_FRAMES = 12


class Model(NamedTuple):
    """A model at a working size."""

    name: str
    side: int


class Point(NamedTuple):
    """Speed and errors of a model, as multiples of those of ``w8a8``."""

    speed: float
    difference: float
    worst: float
    flicker: float
    mad: float


def main() -> None:
    """Measure, and write table and chart to docs/."""
    parser = make_parser(__doc__)
    for name in ("w8a8", "fast"):
        text = f"run of the recipe {name}"
        parser.add_argument(f"--{name}", type=Path, required=True, help=text)
    parser.add_argument("--root", type=Path, required=True, help="folder of `ptq4vm data`")
    parser.add_argument("--frames", type=int, default=60, help="frames of each held-out video")
    args = parser.parse_args()
    torch.set_num_threads(1)
    points = measure(open_models(args), args)
    body = [
        [model.name, str(model.side), *(f"{figure:.2f}" for figure in point)]
        for model, point in points.items()
    ]
    headings = ["recipe", "working size", "speed", "difference", "worst clip", "flicker", "MAD"]
    publish("results.md", {"speed_and_error": markdown(headings, body)})
    draw(points, common.DOCUMENTS / "images" / "speed_and_error.png")


def open_models(args: Namespace) -> dict[Model, MatteFunction]:
    """Open all models: the float one first, then the one that the others are compared with."""
    files: dict[Model, Path | str] = {Model("float", SIDES[0]): "rvm_mobilenetv3"}
    files |= {Model(name, side): getattr(args, name) for name in ("w8a8", "fast") for side in SIDES}
    return {
        model: open_model(file, device="cpu").open(SIZE, model.side / max(SIZE), "alpha", threads=1)
        for model, file in files.items()
    }


def measure(functions: dict[Model, MatteFunction], args: Namespace) -> dict[Model, Point]:
    """Matte all clips with all models."""
    reference, default, *_ = functions
    scores = score(functions, reference, args.root, SIZE, args.frames)
    to_truth = defaultdict(list)
    for path in sorted((args.root / "evaluation").rglob("com")):
        truth = read(path.with_name("pha"), SIZE, _TRUE_FRAMES)[..., 0]
        alphas = matte(functions, read(path, SIZE, _TRUE_FRAMES), defaultdict(list))
        for model, alpha in alphas.items():
            to_truth[model].append(np.mean(errors(alpha, truth)["mad_to_float"]))

    del scores[reference]
    figures = {
        model: np.array([1 / x.seconds, x.difference, x.worst, x.flicker, np.mean(to_truth[model])])
        for model, x in scores.items()
    }
    return {model: Point(*(values / figures[default])) for model, values in figures.items()}


def draw(points: dict[Model, Point], path: Path) -> None:
    """Draw difference against speed, with a line through the working sizes of each recipe."""
    figure = Figure(figsize=(7, 3.5), layout="constrained")
    axes = figure.subplots()
    for name, offset in (("w8a8", (5, -11)), ("fast", (-19, 4))):  # the two lines cross
        sizes = {model.side: point for model, point in points.items() if model.name == name}
        speeds, differences, *_ = zip(*sizes.values(), strict=True)
        axes.plot(speeds, differences, "o-", label=name)
        for side, point in sizes.items():
            axes.annotate(str(side), point[:2], offset, textcoords="offset points", fontsize=8)
    axes.set_xlabel("speed, × w8a8's (numbers: working size)")
    axes.set_ylabel("difference to float, × w8a8's")
    axes.grid(alpha=0.3)
    axes.legend()
    path.parent.mkdir(exist_ok=True)
    figure.savefig(path, dpi=110)


if __name__ == "__main__":
    main()
