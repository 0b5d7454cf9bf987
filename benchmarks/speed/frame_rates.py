"""Frames a second of the shipped file next to RVM's own: the first table of docs/runtimes.md.

    python -m benchmarks.speed.frame_rates runs/biq_w8a8 --root DATA

DATA is the folder of `ptq4vm data`. The files take turns on the same frames, from bytes to bytes.
Times are wall times, so the machine must be idle.
"""

import time
from collections import defaultdict
from itertools import product
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.common import CORES, make_parser, markdown, publish
from benchmarks.speed import official_file
from benchmarks.speed.side_by_side import read
from ptq4vm import export, load_model
from ptq4vm.deploy import ExportOptions, choose_downsample_ratio
from ptq4vm.matting import MatteFunction, open_model
from ptq4vm.settings.export import TargetName
from ptq4vm.settings.frames import OutputNames
from ptq4vm.settings.targets import TARGETS
from ptq4vm.video import Frame
from ptq4vm.video.folders import find_clips

RUNTIMES: tuple[TargetName, ...] = ("openvino", "onnxruntime")
SIZES = {"720p": (720, 1280), "1080p": (1080, 1920)}
OUTPUTS: dict[str, OutputNames] = {"alpha and foreground": "both", "alpha": "alpha"}
ROUNDS, FRAMES = 7, 3


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__)
    parser.add_argument("model", type=Path, help="folder of a W8A8 fit of RVM, or its model")
    parser.add_argument("--root", type=Path, required=True, help="folder of `ptq4vm data`")
    args = parser.parse_args()
    clip = find_clips(args.root / "held_out", photographs=False)[0][0]

    rows = []
    for runtime in RUNTIMES:
        with TemporaryDirectory() as folder:
            rows += measure(args.model, runtime, clip, Path(folder))
    files = ["RVM's file", "our float export", "**our W8A8**"]
    headings = ["runtime", "frames", "outputs", "threads", *files, "times RVM's"]
    publish("runtimes.md", {"frame_rates": markdown(headings, rows, names=3)})


def measure(model: Path, runtime: TargetName, clip: Path, folder: Path) -> list[list[str]]:
    """Return the rows of a runtime. All take turns, so that a drift in speed affects all alike."""
    networks = {"float": load_model("rvm_mobilenetv3"), "ours": load_model(model)}
    files = {}
    for name, network in networks.items():
        exported = export(network, path=folder / f"{name}.onnx", options=ExportOptions(runtime))
        files[name] = open_model(exported.path)

    cases = list(product(SIZES, OUTPUTS, sorted({1, CORES})))
    frames = {title: read(clip, size, FRAMES) for title, size in SIZES.items()}
    functions = {}
    for case in cases:
        title, mattes, threads = case
        size, outputs = SIZES[title], OUTPUTS[mattes]
        ratio = choose_downsample_ratio(networks["float"], "auto", *size)
        functions[case, "RVM"] = open_official(runtime, frames[title], ratio, outputs, threads)
        for name, file in files.items():
            functions[case, name] = file.open(size, ratio, outputs, threads)

    seconds: dict[object, list[float]] = defaultdict(list)
    for _ in range(ROUNDS):
        for (case, name), function in functions.items():
            seconds[case, name] += time_turn(function, frames[case[0]])

    rows = []
    for case in cases:
        official, floats, ours = (1 / median(seconds[case, name]) for name in ("RVM", *files))
        cells = [f"{figure:.1f}" for figure in (official, floats, ours, ours / official)]
        rows.append([TARGETS[runtime].title, *map(str, case), *cells])
    return rows


def open_official(
    runtime: TargetName, frames: Frame, ratio: float, outputs: OutputNames, threads: int
) -> MatteFunction:
    """Open RVM's own file for frames like these."""
    if runtime == "onnxruntime":
        return official_file.in_onnxruntime(ratio, outputs, threads)
    graph, _ = official_file.for_openvino(ratio, [frames[:1]], outputs)
    return official_file.in_openvino(graph, outputs, threads)


def time_turn(function: MatteFunction, frames: Frame) -> list[float]:
    """Return the seconds of each frame but the first, during which other threads still spin."""
    *_, state = function(frames[0], None)
    seconds = []
    for frame in frames[1:]:
        start = time.perf_counter()
        *_, state = function(frame, state)
        seconds.append(time.perf_counter() - start)
    return seconds


if __name__ == "__main__":
    main()
