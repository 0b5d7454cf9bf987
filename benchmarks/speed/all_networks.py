"""Error, frame time and cost of W8A8 on several networks, by ptq4vm, NNCF and ONNX Runtime.

    python -m benchmarks.speed.all_networks --root DATA --networks my_file.make

A network is a name, or the path of a function that returns one, as for `quantize --network`;
trained.py has two. Each recipe runs as a whole job, with one thread and an empty cache. The other
tools quantize our float export, on the calibration frames of the last recipe; their cost is that of
quantizing alone. Errors are mean differences from the float model's alpha, on the frames 0, 20 and
40 of each held-out clip, averaged over the seeds. Frame times are CPU times of one thread, the
shortest of 40 rounds over all models.

It needs the extra `peers`: pip install -e ".[peers]". The models are kept in --output.
"""

import json
import time
from argparse import Namespace
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import mean
from typing import NamedTuple

import torch
from torch import Tensor

from benchmarks.common import make_parser, markdown, print_table
from benchmarks.peers import NO_FLOW, PEERS, make_feeds, quantize, require_packages
from benchmarks.speed.job import time_job
from benchmarks.speed.trained import read_frames
from ptq4vm import load_fit
from ptq4vm.calibration import make_teacher
from ptq4vm.deploy import ExportedNetwork, ExportOptions, export_onnx
from ptq4vm.matting.runtimes.cpu import has_bfloat16
from ptq4vm.models import float_network
from ptq4vm.models.base import MattingModel
from ptq4vm.models.custom_network import open_network
from ptq4vm.models.tracing.network import ModuleNetwork
from ptq4vm.pipeline.recipes.rows import read_recipe
from ptq4vm.recipes import find_recipe
from ptq4vm.settings.targets import find_target
from ptq4vm.types import FrameModel

HEADINGS = ["network", "W8A8 by", "runtime", "error, ×1000", "ms a frame", "cost, CPU s"]
USUAL_PEERS = ["nncf_7bit", "nncf_minmax_7bit", "minmax_7bit", "dynamic"]
"""With weights that don't overflow on CPUs without VNNI, as ours don't."""
USUAL_SIZE = (288, 512)
"""Of the frames of a network that has no size of its own."""
ROUNDS = 40
FLOAT, BFLOAT16 = "– (float)", "– (float, in bfloat16)"


class Made(NamedTuple):
    """An exported model, and the CPU seconds that it took to make."""

    path: Path
    seconds: float | None = None


def main() -> None:
    """Quantize each network with each tool, and print the table."""
    parser = make_parser(__doc__)
    parser.add_argument("--root", type=Path, required=True, help="folder of `ptq4vm data`")
    networks = [
        "benchmarks.speed.trained.dinov2",
        "benchmarks.speed.trained.is_net",
        "rvm_mobilenetv3",
    ]
    parser.add_argument("--networks", nargs="+", default=networks)
    parser.add_argument("--recipes", nargs="+", default=["quick", "w8a8"])
    parser.add_argument("--peers", nargs="*", choices=PEERS, default=USUAL_PEERS)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1])
    parser.add_argument("--output", type=Path, default=Path("runs/all_networks"))
    args = parser.parse_args()
    if any(peer.startswith("nncf") for peer in args.peers):
        require_packages(["nncf"])
    torch.set_num_threads(1)
    rows = []
    for choice in args.networks:
        network = float_network(open_network(choice))
        models = make_models(choice, network, args)
        rows += [[network.name, *row] for row in measure(network, models, args.root)]
    print_table(markdown(HEADINGS, rows, names=3))


def make_models(choice: str, network: MattingModel, args: Namespace) -> dict[str, list[Made]]:
    """Return the models of each tool, one for each seed. Finished jobs aren't run again."""
    folder = args.output.resolve() / network.name
    size = network.own_size or USUAL_SIZE
    models = defaultdict(list)
    floats = export_onnx(network, *size, folder / "float.onnx", ExportOptions(target="openvino"))
    models[FLOAT].append(Made(floats))
    for seed in args.seeds:
        for recipe in args.recipes:
            output = folder / f"{Path(recipe).stem}_{seed}"
            cost = output.with_suffix(".json")
            if not cost.is_file():
                options = ["--network", choice, "--recipe", recipe, "--data", args.root.resolve()]
                seconds = time_job(Path.cwd(), [*options, "--seed_everything", str(seed)], output)
                cost.write_text(json.dumps(seconds))
            made = Made(output / "w8a8" / "model.onnx", json.loads(cost.read_text()))
            models[f"ptq4vm, `{Path(recipe).stem}`"].append(made)
        for peer, made in run_peers(network, seed, folder / f"peers_{seed}", args).items():
            models[PEERS[peer]].append(made)
    return models


def run_peers(network: MattingModel, seed: int, folder: Path, args: Namespace) -> dict[str, Made]:
    """Quantize the float export with the other tools, except those that have finished."""
    costs = {peer: folder / f"{peer}.json" for peer in args.peers}
    missing = [peer for peer, cost in costs.items() if not cost.is_file()]
    if missing:
        size = network.own_size or USUAL_SIZE
        clips = list(calibration_clips(network, seed, args))
        for peer in missing:
            # NNCF gets our quick resizes, but not the layers that we rewrite in built-in models.
            for_openvino = peer.startswith("nncf") and isinstance(network, ModuleNetwork)
            options = ExportOptions("openvino" if for_openvino else "onnxruntime")
            graph = export_onnx(network, *size, folder / "float.onnx", options)
            feeds = list(make_feeds(network, iter(clips), settled=False))
            start = time.process_time()
            quantize(peer, graph, feeds)
            costs[peer].write_text(json.dumps(time.process_time() - start))
    return {
        peer: Made(cost.with_suffix(".onnx"), json.loads(cost.read_text()))
        for peer, cost in costs.items()
    }


def calibration_clips(network: MattingModel, seed: int, args: Namespace) -> Iterator[Tensor]:
    """Return the sequences of the last recipe, at the size at which the network is scored."""
    *_, row = read_recipe(find_recipe(args.recipes[-1])).rows.values()
    height, width = network.own_size or USUAL_SIZE
    options = {"network": network, "seed_everything": seed, "data.root": args.root}
    options |= {"data.height": height, "data.width": width}
    _, data, _ = load_fit(row.files, row.options | options)
    data.attach(make_teacher(network), NO_FLOW)
    return (data.calibration_set[number].src for number in range(data.num_sequences))


@torch.no_grad()
def matte(network: FrameModel, frames: Tensor) -> Tensor:
    """Return the alpha of frames, each as the first of a clip."""
    outputs = (network.forward_frame(x, network.initial_state(x)) for x in frames.split(1))
    return torch.cat([output.pha.clone() for output in outputs])


def measure(network: MattingModel, models: dict[str, list[Made]], root: Path) -> list[list[str]]:
    """Return the row of each tool."""
    frames = read_frames(root / "held_out", network.own_size or USUAL_SIZE)
    expected = matte(network, frames)
    errors, opened = defaultdict(list), {}
    for title, files in models.items():
        for made in files:
            opened[title] = ExportedNetwork(made.path, threads=1)
            errors[title].append(float((matte(opened[title], frames) - expected).abs().mean()))
    if has_bfloat16():  # OpenVINO's default on this CPU
        models = {FLOAT: models[FLOAT], BFLOAT16: models[FLOAT]} | models
        opened[BFLOAT16] = ExportedNetwork(models[FLOAT][0].path, threads=1, bfloat16=True)
        errors[BFLOAT16].append(float((matte(opened[BFLOAT16], frames) - expected).abs().mean()))
    times = defaultdict(list)
    for _ in range(ROUNDS):
        for title, exported in opened.items():
            start = time.process_time()
            matte(exported, frames[:1])
            times[title].append(time.process_time() - start)
    rows = []
    for title, files in models.items():
        costs = [made.seconds for made in files if made.seconds is not None]
        runtime = find_target(opened[title].runtime).title
        figures = [f"{1000 * mean(errors[title]):.1f}", f"{1000 * min(times[title]):.1f}"]
        rows.append([title, runtime, *figures, f"{mean(costs):.0f}" if costs else ""])
    return rows


if __name__ == "__main__":
    main()
