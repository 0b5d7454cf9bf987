"""Size, speed and error of a model of your own: in float, quantized by ptq4vm and by other tools.

    python benchmarks/own_network.py FILE SIZE CLIPS OTHERS [OTHERS ...]

FILE is a Python script with a function make_model(), which returns a module from frames to alpha.
SIZE is the frame size at which the model works, height first, e.g. 256x256. All tools calibrate on
the same frames, which ptq4vm draws from the videos in the folder CLIPS. Errors are mean differences
from the float model's alpha on three frames of each video in the folders OTHERS. Times are CPU
times of one thread, the shortest of ten.

NNCF needs the extra `peers`: pip install -e ".[peers]". The models are kept in --output.
"""

import runpy
import time
from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path

import torch
from common import CONSOLE, make_parser
from lightning.pytorch import Trainer, seed_everything
from peers import make_feeds, require_packages
from peers import quantize as quantize_with_peer
from torch import Tensor
from torch.nn.functional import interpolate

from ptq4vm import VideoMattingDataModule, load_model
from ptq4vm.calibration import make_teacher
from ptq4vm.data import Auto
from ptq4vm.deploy import ExportedNetwork, ExportOptions, export_onnx
from ptq4vm.deploy.backends import to_tensor
from ptq4vm.flow import create_flow
from ptq4vm.graph import quantize_network, quantized_layers
from ptq4vm.models import from_module
from ptq4vm.models.base import MattingModel
from ptq4vm.phases import BlockReconstructionModule
from ptq4vm.pipeline.recipe import open_settings
from ptq4vm.quantizers import QConfig, activation_quantizers, observing
from ptq4vm.settings.export import TargetName
from ptq4vm.settings.targets import find_target
from ptq4vm.video import open_frames

TARGETS: tuple[TargetName, ...] = ("openvino", "onnxruntime")
PEERS = {
    "nncf": "NNCF",
    "nncf_minmax": "NNCF, min-max ranges",
    "minmax": "ONNX Runtime, static",
    "minmax_7bit": "ONNX Runtime, static, 7-bit weights",
    "dynamic": "ONNX Runtime, dynamic",
}
HEADER = """\
| W8A8 by | runtime | file, MB | ms a frame | mean error of alpha, x1000 |
| --- | --- | ---: | ---: | ---: |"""


def read_frames(folders: Sequence[Path], size: tuple[int, int]) -> Tensor:
    """Return the frames 0, 20 and 40 of each video, (N, 3, height, width)."""
    frames = []
    for folder in folders:
        for path in sorted(file for file in folder.iterdir() if file.is_file()):
            for frame in islice(open_frames(path), 0, 41, 20):
                image = to_tensor(frame, "cpu")[None]
                image = interpolate(image, size, mode="bilinear", antialias=True)
                frames.append(image.clamp(0, 1))
    return torch.cat(frames)


def round_to_nearest(
    network: MattingModel, target: TargetName, clips: Sequence[Tensor]
) -> MattingModel:
    """Return the model with 8 bits, its activation ranges measured on these clips."""
    quantized = quantize_network(network, find_target(target).fit(QConfig("W8A8")))
    with observing(activation_quantizers(quantized)):
        for frame in torch.cat(list(clips)):
            quantized.forward_frame(frame[None], ())
    for layer in quantized_layers(quantized).values():
        layer.fix_()
    return quantized


def learn(
    network: MattingModel, target: TargetName, data: VideoMattingDataModule, path: Path
) -> MattingModel:
    """Return the model with 8 bits, learned as by the recipe `quick`, and save it."""
    settings = replace(open_settings("quick"), target=target)
    options = vars(settings.block_reconstruction)
    qconfig = settings.run_plans()["W8A8"]
    phase = BlockReconstructionModule(network, qconfig=qconfig, output=path, **options)
    trainer = Trainer(
        accelerator="cpu",
        max_epochs=phase.epochs,
        limit_val_batches=0,
        num_sanity_val_steps=0,
        logger=False,
        enable_checkpointing=False,
        enable_model_summary=False,
        enable_progress_bar=False,
        default_root_dir=path.parent,
    )
    seed_everything(data.seed, verbose=False)
    with torch.enable_grad():
        trainer.fit(phase, datamodule=data.batches(1, settings.block_steps))
    return load_model(path)


def export_static(
    network: MattingModel, path: Path, target: TargetName, size: tuple[int, int]
) -> Path:
    """Export a model for frames of one size, and return its path."""
    height, width = size
    export_onnx(network, height, width, path, ExportOptions(target=target))
    return path


def measure(title: str, path: Path, frames: Tensor, expected: Tensor) -> None:
    """Print the row of an exported model."""
    exported = ExportedNetwork(path, threads=1)
    alphas = torch.cat([exported.forward_frame(frame[None], ()).pha for frame in frames])
    times = []
    for _ in range(10):
        start = time.process_time()
        exported.forward_frame(frames[:1], ())
        times.append(time.process_time() - start)
    size = path.stat().st_size / 1e6
    error = float((alphas - expected).abs().mean())
    runtime = find_target(exported.runtime).title
    CONSOLE.print(
        f"| {title} | {runtime} | {size:.0f} | {1000 * min(times):.0f} | {1000 * error:.1f} |",
        soft_wrap=True,
    )


@torch.no_grad()
def main() -> None:
    """Quantize a model with each tool and print the table."""
    parser = make_parser(__doc__)
    parser.add_argument("file", type=Path)
    parser.add_argument("size")
    parser.add_argument("clips", type=Path)
    parser.add_argument("others", type=Path, nargs="+")
    parser.add_argument("--sequences", type=int, default=16, help="of three calibration frames")
    parser.add_argument("--seed", type=int, default=0, help="of the calibration frames")
    parser.add_argument(
        "--learn", nargs="*", choices=TARGETS, default=list(TARGETS), help="minutes for each"
    )
    parser.add_argument("--peers", nargs="*", choices=PEERS, default=list(PEERS))
    parser.add_argument("--output", type=Path, default=Path("runs/own_network"))
    arguments = parser.parse_args()
    if any(peer.startswith("nncf") for peer in arguments.peers):
        require_packages(["nncf"])
    height, width = map(int, arguments.size.split("x"))
    size = (height, width)
    torch.set_num_threads(1)
    folder = arguments.output
    folder.mkdir(parents=True, exist_ok=True)

    model = runpy.run_path(str(arguments.file))["make_model"]()
    network = from_module(model, size, name=arguments.file.stem, own_size=True)
    frames = read_frames(arguments.others, size)
    expected = torch.cat([network.forward_frame(frame[None], ()).pha for frame in frames])
    data = VideoMattingDataModule(
        root=arguments.clips,
        source=Auto(photographs=True),
        num_sequences=arguments.sequences,
        seq_length=3,
        height=height,
        width=width,
        enlarge=2,
        seed=arguments.seed,
        eval_clips=2,
        eval_frames=4,
    )
    data.attach(make_teacher(network), create_flow("dis"))
    clips = [data.calibration_set[number].src for number in range(arguments.sequences)]

    CONSOLE.print(HEADER)
    for target in TARGETS:
        graph = export_static(network, folder / f"{target}_float.onnx", target, size)
        measure("– (float)", graph, frames, expected)
    for target in TARGETS:
        path = folder / f"{target}_nearest.onnx"
        export_static(round_to_nearest(network, target, clips), path, target, size)
        measure("ptq4vm, round to nearest", path, frames, expected)
    for target in arguments.learn:
        learned = learn(network, target, data, folder / f"{target}_learned.safetensors")
        path = export_static(learned, folder / f"{target}_learned.onnx", target, size)
        measure("ptq4vm, learned", path, frames, expected)
    feeds = list(make_feeds(graph, network, iter(clips), settled=False))
    for peer in arguments.peers:
        measure(PEERS[peer], quantize_with_peer(peer, graph, feeds), frames, expected)


if __name__ == "__main__":
    main()
