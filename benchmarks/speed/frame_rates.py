"""Frames a second of the shipped file next to RVM's own: the first table of docs/runtimes.md.

    python -m benchmarks.speed.frame_rates runs/biq_w8a8 --root DATA

DATA is the folder of `ptq4vm data`. The files take turns on the same frames, from bytes to bytes.
Times are wall times, so the machine must be idle.
"""

import time
from collections.abc import Mapping
from itertools import product
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from benchmarks.common import CORES, make_parser, markdown, publish
from benchmarks.speed import official_file
from benchmarks.speed.side_by_side import Size, read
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
ROUNDS, FRAMES = 4, 6
"""A file mattes several frames in its turn, since the last file's threads still spin at first."""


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
    """Return the rows of a runtime."""
    networks = {"float": load_model("rvm_mobilenetv3"), "ours": load_model(model)}
    files = {}
    for name, network in networks.items():
        exported = export(network, path=folder / f"{name}.onnx", options=ExportOptions(runtime))
        files[name] = open_model(exported.path)

    rows = []
    for title, mattes, threads in product(SIZES, OUTPUTS, sorted({1, CORES})):
        size: Size = SIZES[title]
        frames, outputs = read(clip, size, FRAMES), OUTPUTS[mattes]
        ratio = choose_downsample_ratio(networks["float"], "auto", *size)
        functions = {"official": open_official(runtime, frames, ratio, outputs, threads)}
        for name, file in files.items():
            functions[name] = file.open(size, ratio, outputs, threads)
        rates = frame_rates(functions, frames)
        cells = [f"{rate:.1f}" for rate in (*rates.values(), rates["ours"] / rates["official"])]
        rows.append([TARGETS[runtime].title, title, mattes, str(threads), *cells])
    return rows


def open_official(
    runtime: TargetName, frames: Frame, ratio: float, outputs: OutputNames, threads: int
) -> MatteFunction:
    """Open RVM's own file for frames like these."""
    if runtime == "onnxruntime":
        return official_file.in_onnxruntime(ratio, outputs, threads)
    graph, _ = official_file.for_openvino(ratio, [frames[:1]], outputs)
    return official_file.in_openvino(graph, outputs, threads)


def frame_rates(functions: Mapping[str, MatteFunction], frames: Frame) -> dict[str, float]:
    """Return the median frames a second of each model, without the first frame of each turn."""
    seconds: dict[str, list[float]] = {name: [] for name in functions}
    for _ in range(ROUNDS):
        for name, function in functions.items():
            *_, state = function(frames[0], None)
            for frame in frames[1:]:
                start = time.perf_counter()
                *_, state = function(frame, state)
                seconds[name].append(time.perf_counter() - start)
    return {name: 1 / median(times) for name, times in seconds.items()}


if __name__ == "__main__":
    main()
