"""Speed and error of one calibration in each runtime: the table of docs/runtimes.md.

    python -m benchmarks.speed.runtimes runs/biq_w8a8 --root DATA

DATA is the folder of `ptq4vm data`. In each runtime, the exported model takes turns with RVM's own
file, with our float export, and with that export through the runtime's own quantizer at its
defaults. All run on one thread, on the held-out clips that are at least as large as the frames.

It needs the extras `peers`, `litert` and `executorch`, and `pip install litert-quantizer`. With
--runtimes, or for another network than RVM, the table is only printed. In OpenVINO,
ONEDNN_MAX_CPU_ISA=AVX2 with OV_CPU_MAX_ISA=AVX2 imitates a CPU without VNNI.
"""

from argparse import Namespace
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

from benchmarks import peers
from benchmarks.common import make_parser, markdown, print_table, publish
from benchmarks.speed import official_file, phone_quantizers
from benchmarks.speed.side_by_side import Size, as_tensor, calibration_clips, score
from ptq4vm.deploy import ExportOptions, choose_downsample_ratio, export, export_onnx
from ptq4vm.deploy.checked_export import _WRITERS
from ptq4vm.graph import load_model
from ptq4vm.matting import ExportedModel, MatteFunction, open_model
from ptq4vm.matting.runtimes.cpu import has_bfloat16
from ptq4vm.models import float_network
from ptq4vm.models.base import MattingModel
from ptq4vm.models.custom_network import open_network
from ptq4vm.settings.export import TargetName
from ptq4vm.settings.targets import TARGETS

SIZES: dict[TargetName, Size] = {
    "openvino": (720, 1280),
    "onnxruntime": (720, 1280),
    "litert": (288, 512),
    "executorch": (288, 512),
}
"""Frame size by runtime, unless the network has a size of its own."""
RUNTIMES = list(SIZES)
HEADINGS = ["runtime", "model", "ms", "times as fast", "difference", "worst clip"]
FLOAT = "our float export"
_RVM = "rvm_mobilenetv3"


def main() -> None:
    """Measure, and write the table."""
    parser = make_parser(__doc__)
    parser.add_argument("model", type=Path, help="folder of a W8A8 fit or run, or its model")
    parser.add_argument("--root", type=Path, required=True, help="folder of `ptq4vm data`")
    parser.add_argument("--network", default=_RVM, help="as for `ptq4vm fit`")
    parser.add_argument("--runtimes", nargs="+", choices=RUNTIMES, default=RUNTIMES)
    parser.add_argument("--frames", type=int, default=12, help="frames of each held-out clip")
    args = parser.parse_args()
    rows = []
    for runtime in args.runtimes:
        rows += measure(runtime, args)
    table = markdown(HEADINGS, rows, names=2)
    if args.network == _RVM and args.runtimes == RUNTIMES:
        publish("runtimes.md", {"runtimes": table})
    else:
        print_table(table)


def measure(target: TargetName, args: Namespace) -> list[list[str]]:
    """Return the rows of a runtime. Speeds are relative to its first row."""
    torch.set_num_threads(1)
    network = float_network(open_network(args.network))
    quantized = load_model(args.model)
    size = network.own_size or network.fixed_size or SIZES[target]
    ratio = choose_downsample_ratio(network, "auto", *size)
    network.downsample_ratio = quantized.downsample_ratio = ratio
    with TemporaryDirectory() as folder:
        functions = open_models(network, quantized, target, size, args.root, Path(folder))
        scores = score(functions, FLOAT, args.root, size, args.frames)
    first = next(iter(scores.values()))
    title = f"{TARGETS[target].title}, {size[1]}×{size[0]}"
    rows: list[list[str]] = []
    for name, result in scores.items():
        figures = (first.seconds / result.seconds, result.difference, result.worst)
        cells = [f"{1e3 * result.seconds:.0f}", *(f"{figure:.2f}" for figure in figures)]
        rows.append(["" if rows else title, name, *cells])
    return rows


def open_models(
    network: MattingModel,
    quantized: MattingModel,
    target: TargetName,
    size: Size,
    root: Path,
    folder: Path,
) -> dict[str, MatteFunction]:
    """Export and open the models of a runtime. All compute alpha alone."""

    def opened(path: Path) -> MatteFunction:
        return open_model(path).open(size, outputs="alpha", threads=1)

    clips = calibration_clips(root, size)
    ratio = network.downsample_ratio
    functions = {}
    if network.name == _RVM and target == "onnxruntime":
        functions["RVM's file"] = official_file.in_onnxruntime(ratio)
    elif network.name == _RVM and target == "openvino":
        graph, inputs = official_file.for_openvino(ratio, clips)
        functions["RVM's file"] = official_file.in_openvino(graph)
        through_nncf = official_file.through_nncf(graph, inputs)
        functions["RVM's file by NNCF"] = official_file.in_openvino(through_nncf)

    options = ExportOptions(target, outputs="alpha")
    suffix = TARGETS[target].suffix
    write = _WRITERS.get(target, export_onnx)  # without the parity check, which takes long
    floats = write(network, *size, folder / f"float{suffix}", options)
    functions[FLOAT] = opened(floats)
    if target == "openvino" and has_bfloat16():
        halved = ExportedModel(floats, "openvino", bfloat16=True)
        functions["the same in bfloat16"] = halved.open(size, outputs="alpha", threads=1)

    feeds = list(peers.make_feeds(network, map(as_tensor, clips), settled=True))
    if target == "openvino":
        functions["by NNCF"] = opened(peers.quantize("nncf_defaults", floats, feeds))
    elif target == "onnxruntime":
        functions["by `quantize_static`"] = opened(peers.quantize("defaults", floats, feeds))
    elif target == "litert":
        functions["by litert-quantizer"] = phone_quantizers.through_litert(network, feeds, folder)
    else:
        stock = phone_quantizers.through_executorch(network, feeds, folder)
        functions["by XNNPACKQuantizer"] = stock

    ours = export(quantized, *size, folder / f"ours{suffix}", options).path
    functions["**ptq4vm**"] = opened(ours)
    if TARGETS[target].reads_onnx and quantized.working_multiple is not None:
        any_size = export(quantized, path=folder / "model.onnx", options=ExportOptions(target)).path
        functions["ptq4vm, every size"] = opened(any_size)
    return functions


if __name__ == "__main__":
    main()
