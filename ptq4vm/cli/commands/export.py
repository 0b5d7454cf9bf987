"""`ptq4vm export`. It imports PyTorch only when it runs, so that help appears at once."""

from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting.runtimes.description import has_description, read_description
from ptq4vm.matting.runtimes.exported_files import is_unchanged_export
from ptq4vm.matting.runtimes.model import Ratio
from ptq4vm.matting.runtimes.sessions import RUNTIMES, require_runtime
from ptq4vm.model_files import MODEL_FILE, exported_path, find_checkpoint, for_target
from ptq4vm.parsing.options import console, make_parser, parse_size
from ptq4vm.pipeline.report.run_files import run_files
from ptq4vm.results.advice import matte_command
from ptq4vm.results.run_folder import is_run, read_run
from ptq4vm.results.verdict import rename_judged_file
from ptq4vm.settings.export import (
    ANY_SIZE_TARGETS,
    OBS_SIZE,
    ExportOptions,
    TargetName,
    require_target,
)
from ptq4vm.settings.export_target import ADD_SIZE, require_any_size, suffix_of, with_target
from ptq4vm.settings.targets import TARGETS
from ptq4vm.utils.digests import digest_file
from ptq4vm.utils.overwrite import check_output, require_not_inputs
from ptq4vm.utils.progress import WorkBar
from ptq4vm.utils.terminal import format_command

if TYPE_CHECKING:
    from ptq4vm.deploy import Exported
    from ptq4vm.models.base import MattingModel

_HD = (720, 1280)


def run_export(args: list[str]) -> None:
    """Write a model as a file for other programs, and check it in its runtime."""
    parser = make_parser(_export, "out")
    text = (
        "the ONNX file; a .tflite file for litert, .pte for executorch, .xml with --stateful; by "
        "default next to the model, as model.onnx in the folder of a fit, and model_TARGET.onnx "
        "for further targets"
    )
    parser.add_argument("--out", "--output", type=Path | None, default=None, help=text)
    _export(**vars(parser.parse_args(args)))


def _export(
    model: str,
    *,
    out: Path | None,
    size: str | None = None,
    bits: Literal[32] | None = None,
    network: str = "rvm_mobilenetv3",
    downsample_ratio: Ratio = "auto",
    clip: Path | None = None,
    frames: int | None = None,
    tolerance: float = 5e-4,
    overwrite: bool = False,
    **options: Any,
) -> None:
    """Export a model for other programs.

    Without options, it writes one ONNX file for every frame size, for the runtime that the model
    was calibrated for. Other formats and most options need --size. The file is kept only if its
    mattes agree with the model's. It processes one frame: inputs are the frame, src, and the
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
        frames: number of frames to compare, at least 30; by default 30
        tolerance: mean difference between the model and the file that is always accepted, in alpha
            and in the foreground
        overwrite: replace the output even if it isn't an unchanged export of ptq4vm
    """
    checkpoint = find_checkpoint(model)
    stated = ExportOptions(**options)
    frame = parse_size(size or OBS_SIZE) if size or stated.layout == "obs" else None
    if frame is None:
        require_any_size(stated, out)
        if downsample_ratio != "auto":
            raise PTQ4VMError(f"--downsample_ratio needs a frame size. {ADD_SIZE} 288x512.")
    stated = with_target(stated, out, None)
    if stated.target is not None:
        require_runtime(stated.target)

    from ptq4vm.deploy import choose_downsample_ratio, export
    from ptq4vm.deploy.checked_export import require_job
    from ptq4vm.graph import load_model

    own_target = _calibrated_for(checkpoint)
    if frame is None and own_target not in ANY_SIZE_TARGETS:
        own_target = None
    chosen = with_target(stated, out, own_target)
    is_default = out is None
    out = out or _default_out(checkpoint, frame, chosen, own_target)

    # Check the arguments first, since loading the network takes seconds.
    # A run's own exported model isn't read, so it may be exported again.
    inputs = (file for file in run_files(model) if file.name != MODEL_FILE)
    require_not_inputs([out], chain([model], inputs))
    require_job(frame, out, chosen, clip, frames, overwrite)
    opened = load_model(checkpoint, network)
    if bits == 32 and opened.qconfig is not None:
        raise PTQ4VMError(
            f"{model} is quantized, but --bits 32 asks for a float model. Name the network or its "
            "weights."
        )
    if is_default:
        _move_aside(out, chosen.graph_target)
    height, width = frame or (None, None)
    if frame is not None:
        opened.downsample_ratio = choose_downsample_ratio(opened, downsample_ratio, *frame)
    elif stated.target is None:
        chosen = replace(chosen, simulate=True)  # as `export` does for a model's own target
    source = digest_file(checkpoint) if frame is None and checkpoint.is_file() else ""
    with WorkBar(console=console) as bar:
        bar(0, 1, "exporting")
        exported = export(
            opened, height, width, out, chosen, clip, frames, tolerance, bar, overwrite, source
        )
    _print_summary(exported, opened, frame)


def _print_summary(
    exported: Exported, network: MattingModel, frame: tuple[int, int] | None
) -> None:
    from ptq4vm.deploy.storage import describe_layers

    path, parity = exported.path, exported.parity
    lines = {"file": f"{path}  ({exported.size_mb:.2f} MB)", "for": TARGETS[exported.target].title}
    if frame is None:
        lines["frames"] = "every size; add --size for a file with fixed shapes"
    else:
        use = "in the check; an input sets it" if exported.layout.short_start else "baked in"
        lines["ratio"] = f"{network.downsample_ratio:.4g} of {frame[0]}x{frame[1]}, {use}"
        lines["inputs"] = ", ".join(exported.layout.inputs)
        lines["outputs"] = ", ".join(exported.layout.outputs)
    lines["executes"] = exported.storage
    lines["in float"] = describe_layers(exported.float_layers)
    lines["parity"] = (
        f"against the {'float' if network.qconfig is None else 'calibrated'} model in PyTorch: "
        f"mean |Δα| {parity.mean:.1e}, largest {parity.highest:.1e}, "
        f"{100 * parity.share:.2f} % of pixels more than 1/255 apart, over {parity.frames} "
        f"frames in {exported.runtime}"
    )
    if "fgr" in exported.layout.mattes:
        lines["parity"] += f"; foreground {parity.foreground:.1e}"
    # ptq4vm can't time other runtimes, or a model that keeps its state.
    if exported.target in RUNTIMES and path.suffix != ".xml":
        height, width = frame or (network.example_size if network.working_multiple is None else _HD)
        lines["time it"] = format_command(
            "ptq4vm", "benchmark", path, "--size", f"{height}x{width}"
        )
    if frame is None:
        lines["next"] = matte_command("VIDEO", path, network.mask)
    for label, text in lines.items():
        if text:
            console.print(f"{label:12}{text}", soft_wrap=True)


def _calibrated_for(checkpoint: Path) -> TargetName | None:
    """Return the target that a model stores. For older models, it is in the run's folder."""
    from ptq4vm.graph.checkpoint import is_quantized_checkpoint, read_header

    if not checkpoint.is_file():
        return None
    if is_quantized_checkpoint(checkpoint) and (target := read_header(checkpoint)["target"]):
        return require_target(target)
    for folder in filter(is_run, checkpoint.absolute().parents[:2]):
        target = read_run(folder).target
        return require_target(target) if target in ANY_SIZE_TARGETS else None
    return None


def _default_out(
    checkpoint: Path,
    frame: tuple[int, int] | None,
    options: ExportOptions,
    own_target: TargetName | None,
) -> Path:
    """Return a file next to the model, such as ``model.onnx`` or ``model_720x1280.onnx``.

    The model's own target gets that name. So does another one, as long as it is the only one.
    """
    out, target = exported_path(checkpoint), options.graph_target
    if frame is not None:
        out = out.with_name(f"{out.stem}_{frame[0]}x{frame[1]}{suffix_of(options)}")
    if own_target is None or not TARGETS[own_target].reads_onnx:
        own_target = "openvino"
    if out.suffix != ".onnx" or target == own_target:
        return out
    is_taken = out.exists() and _target_of(out) != target
    return for_target(out, target) if is_taken or for_target(out, target).exists() else out


def _move_aside(out: Path, target: str) -> None:
    """Give the file of another target that target's name, so that it isn't replaced."""
    if (other := _target_of(out)) not in (None, target):
        moved = for_target(out, other)
        check_output(moved, is_ours=is_unchanged_export)
        rename_judged_file(out, moved)
        console.print(f"moved       the file for {TARGETS[other].title} to {moved}", soft_wrap=True)


def _target_of(path: Path) -> Any:
    """Return the target of an ONNX file of ptq4vm; None for any other path."""
    return read_description(path)["target"] if has_description(path) else None
