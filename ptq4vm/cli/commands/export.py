"""Commands that need no Lightning: `export`, `web`, `benchmark` and `weights`.

PyTorch is imported only when a command runs, so that help and usage errors appear immediately.
"""

import platform
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, Literal

from ptq4vm.cli.parsing.options import command, console, make_parser, parse_size
from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting.model import Ratio
from ptq4vm.matting.runtimes import require_runtime
from ptq4vm.model_files import MODEL_FILE
from ptq4vm.settings.export import OBS_SIZE, ExportOptions
from ptq4vm.settings.targets import TARGETS
from ptq4vm.utils.files import require_writable
from ptq4vm.utils.overwrite import require_not_inputs
from ptq4vm.utils.progress import WorkBar
from ptq4vm.utils.terminal import format_command


def run_export(args: list[str]) -> None:
    """Write a model as a file for other programs, and check it in its runtime."""
    parser = make_parser(_export, "out")
    text = "the ONNX file; a .tflite file for litert, .pte for executorch, .xml with --stateful"
    parser.add_argument("--out", "--output", type=Path, required=True, help=text)
    _export(**vars(parser.parse_args(args)))


def _export(
    model: str,
    *,
    out: Path,
    size: str | None = None,
    bits: Literal[32] | None = None,
    network: str = "rvm_mobilenetv3",
    downsample_ratio: Ratio = "auto",
    clip: Path | None = None,
    frames: int = 30,
    tolerance: float = 5e-4,
    **options: Any,
) -> None:
    """Export a model for other programs.

    The file is kept only if its mattes agree with PyTorch's. It processes one frame: inputs are the
    frame, src, and the recurrent states r1i, r2i, ..., which are zeros before the first frame.
    Outputs are the foreground, fgr, alpha, pha, and the states r1o, r2o, ... for the next frame.
    Example for OBS background removal: ptq4vm export rvm_mobilenetv3 --layout obs --out
    rvm_mobilenetv3_fp32.onnx

    Args:
        model: name, run folder, checkpoint or weights file
        out: output file
        size: height x width of the frames, e.g. 288x512; 192x320 with --layout obs
        bits: 32 to fail unless the model is a float model
        network: architecture of a file of float weights
        downsample_ratio: fraction of the frame size at which the body of the model works, in
            (0, 1]; auto: its longer side becomes 512 pixels, as the authors of RVM advise
        clip: video or folder of images for the check; a built-in clip by default
        frames: number of frames to compare, at least 30
        tolerance: largest mean difference of alpha between PyTorch and the runtime
    """
    if options.get("target") is None and out.suffix == TARGETS["litert"].suffix:
        options["target"] = "litert"
    chosen = ExportOptions(**options)
    require_runtime(chosen.graph_target)
    if size is None and chosen.layout != "obs":
        raise PTQ4VMError("--size is missing: height x width of the frames, e.g. --size 288x512.")
    height, width = parse_size(size or OBS_SIZE)

    from ptq4vm.deploy import choose_downsample_ratio, export, require_job
    from ptq4vm.graph import load_model
    from ptq4vm.reporting.run_files import run_files

    # Check the arguments first, since loading the network takes seconds.
    # A run's own exported model isn't read, so it may be exported again.
    inputs = (file for file in run_files(model) if file.name != MODEL_FILE)
    require_not_inputs([out], chain([model], inputs))
    require_job(height, width, out, chosen, clip, frames)
    opened = load_model(model, network)
    if bits == 32 and opened.qconfig is not None:
        raise PTQ4VMError(
            f"{model} is quantized, but --bits 32 asks for a float model. Name the network or its "
            "weights."
        )
    opened.downsample_ratio = choose_downsample_ratio(opened, downsample_ratio, height, width)
    with WorkBar(console=console) as bar:
        bar(0, frames, "exporting")
        exported = export(opened, height, width, out, chosen, clip, frames, tolerance, bar)
    parity = exported.parity
    console.print(
        f"file        {exported.path}  ({exported.size_mb:.2f} MB)\n"
        f"ratio       {opened.downsample_ratio:.4g} of {height}x{width}, baked in\n"
        f"inputs      {', '.join(exported.layout.inputs)}\n"
        f"outputs     {', '.join(exported.layout.outputs)}\n"
        f"executes    {exported.storage}\n"
        f"parity      mean |Δα| {parity.mean:.1e}, largest {parity.highest:.1e}, "
        f"{100 * parity.share:.2f} % of pixels more than 1/255 apart, over {parity.frames} frames "
        f"in {exported.runtime}",
        soft_wrap=True,
    )


@command
def run_web(
    model: Path,
    *,
    out: Path,
    size: str = "360x640",
    downsample_ratio: float = 0.5,
    weights: str | None = None,
    clip: Path | None = None,
    tolerance: float = 5e-4,
) -> None:
    """Write a web page that mattes the camera or a video in the browser.

    The page has the quantized model and the float model.

    Args:
        model: run folder, quantized checkpoint or slim model
        out: folder of the page
        size: height x width of 16:9 frames; other aspect ratios get the same number of pixels
        downsample_ratio: fraction of the frame size at which the body of the model works, in (0, 1]
        weights: weights of the float model: official, or a file; by default the weights that the
            model was made from
        clip: video or folder of images for the check; a built-in clip by default
        tolerance: largest mean difference of alpha between PyTorch and ONNX Runtime
    """
    frame = parse_size(size)

    from ptq4vm.deploy import choose_downsample_ratio, write_web_page
    from ptq4vm.graph import find_checkpoint, load_quantized, network_facts
    from ptq4vm.graph.float_model import find_weights
    from ptq4vm.graph.slim_checkpoint import is_slim_checkpoint, load_slim
    from ptq4vm.models import float_network
    from ptq4vm.models.download import are_official

    path = find_checkpoint(model)
    quantized = load_slim(path) if is_slim_checkpoint(path) else load_quantized(path)[0]
    weights = find_weights(quantized.name, quantized.float_model, weights)
    bits = "slim" if quantized.qconfig is None else network_facts(quantized, *frame).bits
    networks = {bits: quantized, "float": float_network(quantized.name, weights=weights)}
    for network in networks.values():
        network.downsample_ratio = choose_downsample_ratio(network, downsample_ratio, *frame)
    say = partial(console.print, soft_wrap=True)
    with WorkBar(console=console) as bar:
        is_official = are_official(weights)
        graphs = write_web_page(networks, *frame, out, clip, tolerance, bar, say, is_official)
    for title, graph in graphs.items():
        console.print(f"{title:12}{graph.size_mb:.2f} MB, mean |Δα| {graph.parity.mean:.1e}")
    say(f"page        {out}")
    serve = format_command("python", "-m", "http.server", "--directory", out)
    say(f"try it      {serve}, then open http://localhost:8000")


@command
def run_benchmark(
    *models: str,
    size: str,
    downsample_ratio: Ratio = "auto",
    rounds: int = 30,
    threads: int | None = None,
    device: str = "cpu",
    network: str = "rvm_mobilenetv3",
    json: Path | None = None,
) -> None:
    """Measure the speed and memory of models on random frames.

    The models take turns, each in its own process, so that ratios are reliable on a busy machine.

    Args:
        models: names, run folders, checkpoints, weights files or exported models, each optionally
            with a runtime: model.onnx@onnxruntime, or runs/quick@pytorch for the simulation of
            quantization; ratios are relative to the first
        size: height x width of the frames in pixels, e.g. 288x512
        downsample_ratio: fraction of the frame size at which the body of the model works, in
            (0, 1]; auto: its longer side becomes 512 pixels, as the authors of RVM advise
        rounds: number of measurements of each model
        threads: threads of each model; by default all cores
        device: device of models in PyTorch, e.g. cuda; exported models run on the CPU
        network: architecture of a file of float weights
        json: write the results to this file
    """
    settings: dict[str, Any] = {
        "downsample_ratio": downsample_ratio,
        "rounds": rounds,
        "threads": threads,
        "device": device,
    }
    height, width = parse_size(size)

    from ptq4vm.deploy import measure_speed
    from ptq4vm.reporting import speed_cells, write_speeds
    from ptq4vm.reporting.run_files import run_files
    from ptq4vm.reporting.tables import render_cells

    if json is not None:
        paths = [*models, *(model.rpartition("@")[0] or model for model in models)]
        require_not_inputs([json], chain.from_iterable(map(run_files, paths)))
        require_writable(json)

    with WorkBar(console=console) as bar:
        bar(0, rounds, "loading")
        speeds = measure_speed(
            models,
            height,
            width,
            **settings,
            network=network,
            progress=lambda done, total: bar(done, total, "timing"),
        )
    render_cells(speed_cells(speeds), console)
    if json is not None:
        write_speeds(json, speeds, {"size": size, **settings, "machine": platform.machine()})


@command
def run_weights(network: str) -> None:
    """Download and verify the official weights of a matting network or of torchvision's RAFT.

    Args:
        network: name of a network, e.g. rvm_mobilenetv3, or of a RAFT variant, e.g. raft_small
    """
    from ptq4vm.models import fetch_weights

    path = fetch_weights(network, report=console.print)
    console.print(str(path), soft_wrap=True)
