"""Speed of the float model and of W8A8 in each runtime.

Times the float network in PyTorch and in each runtime that is installed, our W8A8 networks, and the
W8A8 networks of the stock quantizers, in alternation. Speed does not depend on the weights' values,
so scales and ranges are chosen on a few built-in frames and nothing is learned. The graphs have the
structure that `ptq4vm quantize --target` and `ptq4vm export` produce. NNCF requires the extra
`peers`, ExecuTorch the extra `executorch`. The machine should be quiet.

    python -m benchmarks.speed.runtimes --peers minmax nncf
"""

from argparse import Namespace
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import torch
from torch import Tensor

from benchmarks import peers
from benchmarks.common import make_parser, print_table
from ptq4vm.data import Builtin
from ptq4vm.deploy import ExportOptions, export_onnx, export_program, measure_speed
from ptq4vm.deploy.onnx.layout import OutputNames
from ptq4vm.graph import load_model, quantize_network, quantized_layers
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.solver.input_scales import choose_input_scales, set_input_scales
from ptq4vm.quantizers import QConfig, activation_quantizers, observing
from ptq4vm.reporting import WorkBar, speed_cells, write_speeds
from ptq4vm.reporting.tables import markdown_cells
from ptq4vm.settings.export import TargetName
from ptq4vm.settings.targets import TARGETS

SIZES = {
    "288x512": (288, 512, 1.0),
    "720x1280": (720, 1280, 0.375),
    "1080x1920": (1080, 1920, 0.25),
}
"""Height, width and downsample ratio by name."""
FRAMES = 4
OURS: tuple[TargetName, ...] = ("onnxruntime", "openvino", "executorch")
WAYS: dict[OutputNames, str] = {"both": "", "alpha": ", alpha alone"}
"""Outputs of our quantized graphs, with the row's addition to its title."""


def main() -> None:
    """Measure, and print the tables."""
    parser = make_parser(__doc__)
    parser.add_argument(
        "--sizes",
        nargs="+",
        default=list(SIZES),
        choices=list(SIZES),
        help="frame sizes, HEIGHTxWIDTH",
    )
    parser.add_argument(
        "--peers",
        nargs="*",
        default=["minmax"],
        choices=["minmax", "percentile", "nncf"],
        help="stock quantizers to compare with",
    )
    parser.add_argument("--rounds", type=int, default=40, help="timed rounds per graph")
    parser.add_argument(
        "--threads", type=int, default=None, help="threads per runtime (default: all cores)"
    )
    parser.add_argument(
        "--output", type=Path, default=Path("runs/bench"), help="folder for the graphs and tables"
    )
    time_networks(parser.parse_args())


def time_networks(args: Namespace) -> None:
    """Export and time all graphs, and write their tables."""
    peers.require_packages(["nncf"] if "nncf" in args.peers else [])
    for size in args.sizes:
        height, width, ratio = SIZES[size]
        folder = args.output / size
        folder.mkdir(parents=True, exist_ok=True)
        graphs = make_graphs(folder, height, width, ratio, args.peers)
        models = {"PyTorch float": "rvm_mobilenetv3@pytorch", **graphs}
        with WorkBar() as bar:
            speeds = measure_speed(
                list(models.values()), height, width, ratio, args.rounds, args.threads,
                progress=partial(bar, what=f"timing at {size}"), bfloat16=True,
            )  # fmt: skip
        titles = {model: title for title, model in models.items()}
        titled = [replace(speed, model=titles[speed.model]) for speed in speeds]
        write_speeds(
            folder / "speed.json", titled, {"size": size, "ratio": ratio, "rounds": args.rounds}
        )
        print_table(f"{size}:\n\n{markdown_cells(speed_cells(titled))}")


@torch.no_grad()
def make_graphs(
    folder: Path, height: int, width: int, ratio: float, stock: list[str]
) -> dict[str, str]:
    """Export all graphs to a folder.

    Args:
        folder: existing output folder.
        height: frame height in pixels.
        width: frame width in pixels.
        ratio: downsample ratio of the network.
        stock: stock quantizers: minmax, percentile, nncf.

    Returns:
        Row title -> graph, in the notation of :func:`measure_speed`.
    """
    network = load_model("rvm_mobilenetv3", "rvm_mobilenetv3")
    network.downsample_ratio = ratio
    src = builtin_frames(network, height, width)

    def write(model: MattingModel, name: TargetName, outputs: OutputNames, stem: str) -> Path:
        options = ExportOptions(target=name, outputs=outputs)
        path = folder / f"{stem}-{name}-{outputs}"
        if name == "executorch":
            return export_program(model, height, width, path.with_suffix(".pte"), options)
        return export_onnx(model, height, width, path.with_suffix(".onnx"), options)

    installed = [name for name in OURS if find_spec(name)]
    floats = {name: write(network, name, "both", "float") for name in installed}
    # A float ONNX file without a named runtime would run in that of the first quantized model.
    models = {
        f"{TARGETS[name].title} float": str(graph) if name == "executorch" else f"{graph}@{name}"
        for name, graph in floats.items()
    }
    for name in installed:
        quantized = ranged(network, src, name)
        for outputs, way in WAYS.items():
            if name != "executorch" or outputs == "both":
                graph = write(quantized, name, outputs, "w8a8")
                models[f"{TARGETS[name].title} W8A8, ours{way}"] = str(graph)
    feeds = list(peers.make_feeds(floats["onnxruntime"], network, iter([src]), settled=True))
    for peer in stock:
        graph = floats["openvino" if peer == "nncf" else "onnxruntime"]
        models[peers.PEERS[peer]] = str(peers.quantize(peer, graph, feeds))
    return models


def builtin_frames(network: MattingModel, height: int, width: int) -> Tensor:
    """Return a few frames (T, 3, height, width) on which ranges can be observed."""
    source = Builtin().make(
        "test", (height, width), 1, FRAMES, cutout=lambda src: network.unroll(src).pha
    )
    return source.read(0, 0, FRAMES).src


def ranged(network: MattingModel, src: Tensor, target: TargetName) -> MattingModel:
    """Quantize the network for a target, scales and ranges chosen on frames (T, 3, H, W)."""
    qconfig = TARGETS[target].fit(QConfig("W8A8", range_method="minmax"))
    quantized = quantize_network(network, qconfig)
    layers = list(quantized_layers(quantized).values())
    set_input_scales(layers, choose_input_scales(layers, lambda: quantized.unroll(src[None])))
    with observing(activation_quantizers(quantized)):
        quantized.unroll(src[None])
    for layer in layers:
        layer.fix_()
    return quantized


if __name__ == "__main__":
    main()
