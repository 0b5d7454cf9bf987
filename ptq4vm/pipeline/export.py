"""Export the models of a run, verify them against PyTorch, and benchmark them.

This is the only pipeline module that calls the export and benchmark code in ``ptq4vm.deploy``.
"""

import time
from collections.abc import Callable, Mapping
from copy import copy, deepcopy
from pathlib import Path

import numpy as np
import torch

from ptq4vm.deploy import ExportOptions, Speed, export, measure_speed
from ptq4vm.deploy.backends import PyTorchBackend
from ptq4vm.deploy.checked_export import export_for_matting
from ptq4vm.deploy.targets import target_violations
from ptq4vm.graph import FINAL_CHECKPOINT, network_cost
from ptq4vm.matting.runtimes import RUNTIMES, require_runtime
from ptq4vm.model_files import MODEL_FILE
from ptq4vm.models.base import MattingModel, frame_channels
from ptq4vm.models.devices import find_gpu_problem
from ptq4vm.reporting import write_speeds
from ptq4vm.reporting.run_folder import GPU, SPEED
from ptq4vm.settings.export import TargetName
from ptq4vm.settings.frames import auto_downsample_ratio
from ptq4vm.settings.targets import find_target
from ptq4vm.utils.digests import digest_file
from ptq4vm.utils.overwrite import recorded_write

_HD = (720, 1280)
_ROUNDS = 10
"""Timed frames per model."""
_WARM_UP = 5
"""Untimed warm-up frames, during which the GPU selects its kernels."""


def require_target_runtime(target: TargetName | None, size: tuple[int, int] | None) -> None:
    """Check that the runtime which verifies the exported models is installed."""
    # Files for other targets have one frame size, and are checked in ONNX Runtime.
    if target in RUNTIMES or (target is not None and size is not None):
        require_runtime(target)


def choose_size(model: MattingModel, calibrated: tuple[int, int]) -> tuple[int, int]:
    """Return the frame size for which speed is measured by default.

    Args:
        model: float model. If it doesn't downsample frames, HD frames may not fit in memory.
        calibrated: height and width of the calibration clips.
    """
    return calibrated if model.working_multiple is None else _HD


def export_and_benchmark(
    folder: Path,
    quantized: Mapping[str, MattingModel],
    float_model: MattingModel,
    target: TargetName | None,
    size: tuple[int, int],
    progress: Callable[[int, int, str], None],
    for_other_programs: bool = False,
) -> dict[str, Path]:
    """Export the models of a run, compare them with PyTorch, and measure their speed.

    Args:
        folder: run folder. The speeds are written to its ``speed.json``.
        quantized: quantized models, keyed by bits. Their checkpoints must be in the run folder.
        float_model: float model.
        target: runtime; None for the fastest.
        size: height and width of the frames for which speed is measured.
        progress: callback, called with work done, total work and a description.
        for_other_programs: also write files for this frame size, as ``ptq4vm export`` does, such as
            ``w8a8/openvino_720x1280.onnx``.

    Returns:
        The file of each exported quantized model, by bits.

    Raises:
        PTQ4VMError: see :func:`ptq4vm.export`.
    """
    count = len(quantized) + 1
    progress(0, count, "exporting float")
    float_file = folder / "w32a32" / MODEL_FILE
    float_file.parent.mkdir(exist_ok=True)
    export_for_matting(float_model, float_file, target)

    files = {}
    for done, (bits, model) in enumerate(quantized.items(), 1):
        progress(done, count, f"exporting {bits}")
        checkpoint = folder / bits.lower() / FINAL_CHECKPOINT
        files[bits] = checkpoint.with_name(MODEL_FILE)
        export_for_matting(model, files[bits], target, digest_file(checkpoint))

    if target is not None and (for_other_programs or find_target(target).always_exported):
        for bits, model in {"W32A32": float_model, **quantized}.items():
            _export_for_size(model, folder / bits.lower(), target, size, progress)

    timed = _files_in_runtime([float_file, *files.values()], target, size)
    if timed:
        speeds = measure_speed(
            [str(path) for path in timed],
            *size,
            rounds=_ROUNDS,
            progress=lambda done, total: progress(done, total, "measuring speed"),
            bfloat16=True,
        )
        speeds += time_on_gpu(float_model, folder / GPU / "float", size)
        with recorded_write(folder / SPEED) as part:
            write_speeds(part, speeds, {"size": f"{size[0]}x{size[1]}", "rounds": _ROUNDS})
    return files


def _files_in_runtime(
    files: list[Path], target: TargetName | None, size: tuple[int, int]
) -> list[Path]:
    """Return the model files to benchmark in the target runtime; empty if there are none.

    Args:
        files: exported models with a dynamic frame size, for OpenVINO and ONNX Runtime.
        target: runtime that the user chose; None for the fastest.
        size: frame height and width of the fixed-size exports.
    """
    if target is None or target in ("openvino", "onnxruntime"):
        return files
    if find_target(target).reads_onnx:
        return []  # ptq4vm can't run models in this runtime
    name = _name_for_size(target, size)
    programs = [file.with_name(name) for file in files]
    return programs if all(program.is_file() for program in programs) else []


def time_on_gpu(model: MattingModel, name: Path, size: tuple[int, int]) -> list[Speed]:
    """Measure the speed of a float model on the GPU, as `ptq4vm matte` runs it there.

    Args:
        model: float model; it isn't moved.
        name: name of the result.
        size: height and width of the frames.

    Returns:
        A list with one result; empty if no GPU is usable or the GPU runs out of memory.
    """
    if not torch.cuda.is_available() or find_gpu_problem():
        return []
    device = torch.device("cuda", torch.cuda.current_device())
    torch.cuda.reset_peak_memory_stats(device)  # discard the peak of the last fit
    frame = np.random.default_rng(0).integers(0, 256, (*size, frame_channels(model)), np.uint8)
    seconds = []
    state = None
    try:
        backend = PyTorchBackend(deepcopy(model).to(device))
        matte = backend.open(size)
        for _ in range(_WARM_UP + _ROUNDS):
            start = time.perf_counter()
            _, _, state = matte(frame, state)  # returns arrays, so the GPU has finished
            seconds.append(time.perf_counter() - start)
    except torch.OutOfMemoryError:
        return []
    median, p90 = 1e3 * np.percentile(seconds[_WARM_UP:], [50, 90])
    speed = Speed(
        model=str(name),
        bits="W32A32",
        runtime=f"pytorch on {backend.device}",
        layers="",
        size_mb=network_cost(model, *size).size_mb,
        median_ms=float(median),
        p90_ms=float(p90),
        fps=1e3 / float(median),
        memory_mb=torch.cuda.max_memory_allocated(device) / 1e6,
    )
    return [speed]


def _name_for_size(target: TargetName, size: tuple[int, int]) -> str:
    """Return the file name of a fixed-size export, such as ``openvino_720x1280.onnx``."""
    return f"{target}_{size[0]}x{size[1]}{find_target(target).suffix}"


def _export_for_size(
    model: MattingModel,
    folder: Path,
    target: TargetName,
    size: tuple[int, int],
    progress: Callable[[int, int, str], None],
) -> None:
    """Export a model for a fixed frame size, if the target runtime supports the model."""
    description = find_target(target)
    if not description.is_runtime or any(target_violations(model, description)):
        return
    resized = copy(model)
    resized.downsample_ratio = auto_downsample_ratio(*size)
    path = folder / _name_for_size(target, size)
    export(resized, *size, path, ExportOptions(target), progress=progress)
