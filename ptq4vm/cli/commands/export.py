"""Commands that need no Lightning: `export`, `web`, `benchmark` and `weights`.

PyTorch is imported only when a command runs, so that help and usage errors appear immediately.
"""

import platform
from collections.abc import Mapping
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting.description import is_exported
from ptq4vm.matting.model import Ratio
from ptq4vm.matting.runtimes import require_runtime
from ptq4vm.model_files import MODEL_FILE, exported_path, find_checkpoint
from ptq4vm.parsing.options import command, console, make_parser, parse_size
from ptq4vm.reporting.advice import matte_command
from ptq4vm.reporting.run_files import run_files
from ptq4vm.reporting.run_folder import is_run, read_run
from ptq4vm.settings.export import OBS_SIZE, ExportOptions, TargetName
from ptq4vm.settings.targets import TARGETS
from ptq4vm.utils.digests import digest_file
from ptq4vm.utils.files import require_writable
from ptq4vm.utils.overwrite import require_not_inputs
from ptq4vm.utils.progress import WorkBar
from ptq4vm.utils.terminal import format_command

if TYPE_CHECKING:
    from ptq4vm.models.base import MattingModel

_ONNX_RUNTIMES = ("openvino", "onnxruntime", "tensorrt")
_FOR_ANY_SIZE = ("model", "out", "bits", "network", "tolerance", "target", "simulate")
"""Options of `export` that need no frame size."""
_ADD_SIZE = "Add its height and width, such as --size"


def run_export(args: list[str]) -> None:
    """Write a model as a file for other programs, and check it in its runtime."""
    parser = make_parser(_export, "out")
    text = (
        "the ONNX file; a .tflite file for litert, .pte for executorch, .xml with --stateful; by "
        "default next to the model, as model.onnx in the folder of a fit"
    )
    parser.add_argument("--out", "--output", type=Path | None, default=None, help=text)
    given = vars(parser.parse_args(args))
    if given["size"] is None and given["layout"] != "obs":
        _refuse_without_size(given, vars(parser.get_defaults()))
    _export(**given)


def _refuse_without_size(given: Mapping[str, Any], defaults: Mapping[str, Any]) -> None:
    """Refuse the options that the file for every frame size doesn't have."""
    names = [name for name in given if name not in _FOR_ANY_SIZE]
    refused = [f"--{name}" for name in names if given[name] != defaults[name]]
    if given["target"] not in (None, *_ONNX_RUNTIMES):
        refused.append(f"--target {given['target']}")
    if given["out"] is not None and given["out"].suffix.lower() != ".onnx":
        refused.append(f"--out {given['out']}")
    if refused:
        raise PTQ4VMError(f"{refused[0]} needs a frame size. {_ADD_SIZE} 288x512.")


def _export(
    model: str,
    *,
    out: Path | None,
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

    Without options, it writes one ONNX file for every frame size, for the runtime that the model
    was calibrated for. Other formats and most options need --size. The file is kept only if its
    mattes agree with PyTorch's. It processes one frame: inputs are the frame, src, and the
    recurrent states r1i, r2i, ..., which are zeros before the first frame. Outputs are the
    foreground, fgr, alpha, pha, and the states r1o, r2o, ... for the next frame. Example for OBS
    background removal: ptq4vm export rvm_mobilenetv3 --layout obs --out rvm_mobilenetv3_fp32.onnx

    Args:
        model: name, folder of a fit or run, checkpoint or weights file
        out: output file
        size: height x width of the frames, e.g. 288x512; by default every size, and 192x320 with
            --layout obs
        bits: 32 to fail unless the model is a float model
        network: architecture of a file of float weights
        downsample_ratio: fraction of the frame size at which the body of the model works, in
            (0, 1]; auto: its longer side becomes 512 pixels, as the authors of RVM advise
        clip: video or folder of images for the check; a built-in clip by default
        frames: number of frames to compare, at least 30
        tolerance: largest mean difference of alpha between PyTorch and the runtime
    """
    checkpoint = find_checkpoint(model)
    is_target_stated = options["target"] is not None
    if not is_target_stated:
        options["target"] = _default_target(checkpoint, out, ExportOptions(**options))
    chosen = ExportOptions(**options)
    frame = parse_size(size or OBS_SIZE) if size or chosen.layout == "obs" else None
    if frame is not None or chosen.target is not None:
        require_runtime(chosen.graph_target)
    if out is None:
        out = _default_out(checkpoint, frame, chosen)

    from ptq4vm.deploy import choose_downsample_ratio, export, require_executable, require_job
    from ptq4vm.graph import load_model

    # Check the arguments first, since loading the network takes seconds.
    # A run's own exported model isn't read, so it may be exported again.
    inputs = (file for file in run_files(model) if file.name != MODEL_FILE)
    require_not_inputs([out], chain([model], inputs))
    if frame is None:
        require_writable(out)
    else:
        require_job(*frame, out, chosen, clip, frames)
    opened = load_model(checkpoint, network)
    if bits == 32 and opened.qconfig is not None:
        raise PTQ4VMError(
            f"{model} is quantized, but --bits 32 asks for a float model. Name the network or its "
            "weights."
        )
    if frame is None:
        if is_target_stated and not chosen.simulate:
            require_executable(opened, TARGETS[chosen.graph_target])
        _export_any_size(opened, checkpoint, out, chosen.target, tolerance)
        return
    height, width = frame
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


def _default_target(checkpoint: Path, out: Path | None, options: ExportOptions) -> str | None:
    """Return the target that the output's name implies, or that the model was calibrated for."""
    if out is not None and out.suffix == TARGETS["litert"].suffix:
        return "litert"
    if options.stateful or options.layout == "obs" or not checkpoint.is_file():
        return None
    for folder in filter(is_run, checkpoint.absolute().parents[:2]):
        target = read_run(folder).target
        return target if target in _ONNX_RUNTIMES else None
    return None


def _default_out(checkpoint: Path, frame: tuple[int, int] | None, options: ExportOptions) -> Path:
    """Return a file next to the model, such as ``model.onnx`` or ``model_720x1280.onnx``."""
    out = exported_path(checkpoint)
    if frame is not None:
        suffix = ".xml" if options.stateful else TARGETS[options.graph_target].suffix
        out = out.with_name(f"{out.stem}_{frame[0]}x{frame[1]}{suffix}")
    if out.exists() and not is_exported(out):
        raise PTQ4VMError(f"{out} exists already. Name the file to write with --out.")
    return out


def _export_any_size(
    network: "MattingModel",
    checkpoint: Path,
    out: Path,
    target: TargetName | None,
    tolerance: float,
) -> None:
    """Write and describe the file for every frame size."""
    from ptq4vm.deploy import ExportedNetwork
    from ptq4vm.deploy.checked_export import describe_storage
    from ptq4vm.deploy.dry_run import without_output
    from ptq4vm.deploy.onnx.any_size import export_any_size, takes_any_size

    if not takes_any_size(network):
        height, width = network.fixed_size or network.example_size
        raise PTQ4VMError(
            f"{network.name} can't have one file for every frame size. {_ADD_SIZE} "
            f"{height}x{width}."
        )
    console.print(f"exporting   {checkpoint}", soft_wrap=True)
    source = digest_file(checkpoint) if checkpoint.is_file() else ""
    with without_output():
        export_any_size(network, out, target, source, tolerance)
    exported = ExportedNetwork(out)
    console.print(
        f"file        {out}  ({out.stat().st_size / 1e6:.2f} MB)\n"
        "frames      every size; add --size for a file with fixed shapes\n"
        f"executes    {describe_storage(exported)}\n"
        f"next        {matte_command('VIDEO', out, network.mask)}",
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
    from ptq4vm.graph import load_quantized, network_facts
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
    If the CPU has bfloat16, float models in OpenVINO are timed in that precision too.

    Args:
        models: names, run folders, checkpoints, weights files or exported models, each optionally
            with a runtime: model.onnx@onnxruntime, or runs/quick@pytorch for the simulation of
            quantization; ratios are relative to the first, at its faster precision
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
            bfloat16=True,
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
