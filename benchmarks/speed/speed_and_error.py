"""Speed against error at 1280x720: the table and the chart of docs/results.md.

Compares RVM's own ONNX file, as it is and through NNCF; our float export, as it is and with the 8
bits of ONNX Runtime and NNCF; and runs of the recipes `w8a8` and `fast`, these also at smaller
working sizes. If the CPU has bfloat16, which is OpenVINO's default there, the rivals run in that
precision too. All matte the same frames in turn, on one thread, so that a busy machine slows all
alike. Several runs of a recipe are its seeds, and are averaged.

    python -m benchmarks.speed.speed_and_error --root DATA --w8a8 runs/w8a8* --fast runs/fast*

DATA is the folder of `ptq4vm data`, on which the runs were calibrated. Of its held-out videos,
those of at least 1280x720 are scored.

It needs the extra `peers`. On a CPU with VNNI, ONEDNN_MAX_CPU_ISA=AVX2 turns that off.
"""

from argparse import Namespace
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import numpy as np
import torch
from matplotlib.figure import Figure

from benchmarks import common, peers
from benchmarks.common import make_parser, markdown, publish, seed_cells
from benchmarks.speed import official_file
from benchmarks.speed.side_by_side import as_tensor, calibration_clips, errors, matte, read, score
from ptq4vm.deploy import ExportOptions, export_onnx
from ptq4vm.deploy.backends import as_network
from ptq4vm.graph import load_model
from ptq4vm.matting import MatteFunction, open_model
from ptq4vm.matting.runtimes.cpu import has_bfloat16
from ptq4vm.matting.runtimes.model import ExportedModel
from ptq4vm.settings.export import TargetName
from ptq4vm.video import Frame

SIZE = (720, 1280)
SIDES = (512, 448, 384, 256)
"""Working sizes; the first is the default."""
PEERS = {"minmax": "our export through ONNX Runtime", "nncf": "our export through NNCF"}
_TRUE_FRAMES = 12


class Model(NamedTuple):
    """A model at a working size."""

    name: str
    side: int
    seed: int = 0
    precision: str = "float32"
    """Of the layers that aren't quantized."""


class Point(NamedTuple):
    """Speed and errors of a model, relative to the float model."""

    speed: float
    difference: float
    worst: float
    flicker: float
    mad: float


def main() -> None:
    """Measure, and write table and chart to docs/."""
    parser = make_parser(__doc__)
    for name in ("w8a8", "fast"):
        text = f"runs of the recipe {name}"
        parser.add_argument(f"--{name}", type=Path, nargs="+", required=True, help=text)
    parser.add_argument("--root", type=Path, required=True, help="folder of `ptq4vm data`")
    parser.add_argument("--frames", type=int, default=60, help="frames of each held-out video")
    args = parser.parse_args()
    peers.require_packages([*PEERS.keys() & {"nncf"}, "onnxruntime"])
    torch.set_num_threads(1)
    with TemporaryDirectory() as folder:
        points = measure(open_models(args, Path(folder)), args)

    seeds = defaultdict(list)
    for model, point in points.items():
        seeds[model._replace(seed=0)].append(point)
    body = []
    for model, group in seeds.items():
        body.append([model.name, model.precision, str(model.side), *seed_cells(group, 1)])
    headings = ["model", "float layers", "working size", "times as fast", "difference"]
    headings += ["worst clip", "flicker", "MAD", "difference by seed"]
    publish("results.md", {"speed_and_error": markdown(headings, body, names=2)})
    means = {model: Point(*np.mean(group, 0)) for model, group in seeds.items()}
    draw(means, common.DOCUMENTS / "images" / "speed_and_error.png")


def open_models(args: Namespace, folder: Path) -> dict[Model, MatteFunction]:
    """Open all models, the float one first. Smaller working sizes are of the first seed alone."""
    clips = calibration_clips(args.root, SIZE)
    files: dict[Model, Path | str] = {Model("float", SIDES[0]): "rvm_mobilenetv3"}
    files |= {Model(title, SIDES[0]): path for title, path in quantize_peers(clips, folder, PEERS)}
    for name in ("w8a8", "fast"):
        runs = getattr(args, name)
        files |= {Model(name, SIDES[0], seed): run for seed, run in enumerate(runs)}
        files |= {Model(name, side): runs[0] for side in SIDES[1:]}
    functions = {}
    for model, file in files.items():
        ratio = model.side / max(SIZE)
        backend = open_model(file, device="cpu")
        functions[model] = backend.open(SIZE, ratio, "alpha", threads=1)
        if model.name in ("float", PEERS.get("nncf")) and has_bfloat16():
            path = as_network(backend, ratio, SIZE).path  # type: ignore[attr-defined]
            rival = ExportedModel(path, "openvino", bfloat16=True)
            functions[model._replace(precision="bfloat16")] = rival.open(SIZE, ratio, "alpha", 1)
    return functions | open_official_file(clips)


def open_official_file(clips: list[Frame]) -> dict[Model, MatteFunction]:
    """Open RVM's own file in each runtime and precision. NNCF calibrates on the clips."""
    side, ratio = SIDES[0], SIDES[0] / max(SIZE)
    functions = {Model("RVM's file in ONNX Runtime", side): official_file.in_onnxruntime(ratio)}
    plain, feeds = official_file.for_openvino(ratio, clips)
    graphs = {"RVM's file": plain}
    if "nncf" in PEERS:
        graphs["RVM's file through NNCF"] = official_file.through_nncf(plain, feeds)
    for name, graph in graphs.items():
        functions[Model(name, side)] = official_file.in_openvino(graph, default_precision=False)
        if has_bfloat16():
            as_it_comes = official_file.in_openvino(graph, default_precision=True)
            functions[Model(name, side, precision="bfloat16")] = as_it_comes
    return functions


def quantize_peers(
    clips: list[Frame], folder: Path, names: Iterable[str]
) -> Iterator[tuple[str, Path]]:
    """Quantize the float model with the other tools, exported for this frame size, alpha alone."""
    network = load_model("rvm_mobilenetv3")
    network.downsample_ratio = SIDES[0] / max(SIZE)
    graphs = {}
    for peer in PEERS:
        target: TargetName = "openvino" if peer == "nncf" else "onnxruntime"
        options = ExportOptions(target, outputs="alpha")
        graphs[peer] = export_onnx(network, *SIZE, folder / f"{target}.onnx", options)
    feeds = list(peers.make_feeds(network, map(as_tensor, clips), settled=True))
    for peer in names:
        yield PEERS[peer], peers.quantize(peer, graphs[peer], feeds)


def measure(functions: dict[Model, MatteFunction], args: Namespace) -> dict[Model, Point]:
    """Matte all clips with all models."""
    reference = next(iter(functions))
    scores = score(functions, reference, args.root, SIZE, args.frames)
    to_truth = defaultdict(list)
    for path in sorted((args.root / "evaluation").rglob("com")):
        truth = read(path.with_name("pha"), SIZE, _TRUE_FRAMES)[..., 0]
        alphas = matte(functions, read(path, SIZE, _TRUE_FRAMES), defaultdict(list))
        for model, alpha in alphas.items():
            to_truth[model].append(np.mean(errors(alpha, truth)["mad_to_float"]))

    points = {}
    for model, result in scores.items():
        speed = scores[reference].seconds / result.seconds
        mad = np.mean(to_truth[model]) / np.mean(to_truth[reference])
        points[model] = Point(speed, result.difference, result.worst, result.flicker, float(mad))
    return points


def draw(points: dict[Model, Point], path: Path) -> None:
    """Draw difference against speed, with a line through the working sizes of each recipe."""
    figure = Figure(figsize=(9, 4.5), layout="constrained")
    axes = figure.subplots()
    lines: dict[tuple[str, str], dict[int, Point]] = defaultdict(dict)
    for model, point in points.items():
        lines[model.name, model.precision][model.side] = point
    names = list(dict.fromkeys(name for name, _ in lines))
    for (name, precision), sizes in lines.items():
        speeds, differences, *_ = zip(*sizes.values(), strict=True)
        style, label = ("o-", name) if precision == "float32" else ("x", f"{name}, {precision}")
        axes.plot(speeds, differences, style, color=f"C{names.index(name)}", label=label)
        offset = (-19, 4) if name == "fast" else (5, -11)  # the two lines cross
        for side, point in sizes.items() if len(sizes) > 1 else ():
            axes.annotate(str(side), point[:2], offset, textcoords="offset points", fontsize=8)
    axes.set_xlabel("times as fast as float (numbers: working size)")
    axes.set_ylabel("difference to float, × camera noise")
    axes.grid(alpha=0.3)
    figure.legend(loc="outside right upper", fontsize=8)
    path.parent.mkdir(exist_ok=True)
    figure.savefig(path, dpi=110)


if __name__ == "__main__":
    main()
