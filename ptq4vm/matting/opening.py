"""Open a model by name, run folder, checkpoint or file, without PyTorch if possible."""

import importlib.util
import os
import sys
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any, Literal

from ptq4vm.errors import ModelError
from ptq4vm.matting.pytorch import open_in_pytorch
from ptq4vm.matting.runtimes.cache import cache_key, cached_path
from ptq4vm.matting.runtimes.description import read_metadata
from ptq4vm.matting.runtimes.exported_files import is_exported, open_exported
from ptq4vm.matting.runtimes.model import Backend, ExportedModel, OpenedModel, Precision
from ptq4vm.matting.runtimes.sessions import Runtime, choose_runtime
from ptq4vm.model_files import (
    FINAL_CHECKPOINT,
    MODEL_FILE,
    SLIM_CHECKPOINT,
    find_checkpoint,
    for_target,
)
from ptq4vm.utils.digests import digest_file

RuntimeName = Runtime | Literal["pytorch"]
"""Runtime of an exported model, or PyTorch, where quantization is simulated."""
_DEVICES = Path("/dev")
_GPU_FILES = (
    "nvidiactl",  # nvidia0 may be missing: containers have the host's numbers
    "nvhost-gpu",  # of NVIDIA's Jetson
    "nvgpu",
    "dxg",  # of Windows, in WSL
    "kfd",  # of AMD
)
"""Device files that GPU drivers create on Linux."""


def open_model(
    model: Any,
    network: str = "rvm_mobilenetv3",
    runtime: str | None = None,
    device: str | None = None,
    precision: Precision | None = None,
) -> Backend:
    """Return a model's backend: its exported file in a runtime, or PyTorch.

    Args:
        model: name, run folder, checkpoint, weights file, exported model, or a network in memory.
            A backend is returned as it is.
        network: network of a file of float weights.
        runtime: ``openvino``, ``onnxruntime`` or ``pytorch``; None for the fastest.
        device: ``cpu``, ``cuda``, ...; None for an available GPU, and for the CPU if the model is
            quantized: a GPU would only simulate that, several times as slow as the float model.
        precision: data type of a float model on a GPU; None for float16 if the difference can't be
            seen.

    Raises:
        ModelError: there is no such model, or its runtime isn't installed.
    """
    if isinstance(model, Backend):
        return model
    if isinstance(model, OpenedModel):
        return model.model
    if isinstance(model, str | Path):
        path = Path(model)
        if path.suffix == ".xml":
            raise ModelError(
                f"{path} is for programs such as FFmpeg, and keeps its states to itself. Name the "
                "fit's folder, or a file that was exported without --stateful.",
                path,
            )
        if _is_exported_onnx(path) or is_exported(path):
            if precision == "float16":
                raise ModelError(
                    f"{path} computes as it was exported. Leave the precision out.", path
                )
            return open_exported(path, runtime)
        path = find_checkpoint(path)
        if not path.exists() and (path.suffix or len(path.parts) > 1):  # not a name
            raise ModelError(f"There is no model {path}. Check the path.", path)
        exported = None
        if device in (None, "cpu") and runtime != "pytorch" and precision != "float16":
            exported = find_exported(path, network, runtime)
        if exported is not None:
            found = ExportedModel(exported, runtime)
            is_quantized = found.description["bits"] != "W32A32"
            if is_quantized or runtime is not None or device == "cpu" or not may_have_gpu():
                return found
    backend: Backend = open_in_pytorch(
        model, network=network, runtime=runtime, device=device, precision=precision
    )
    return backend


def _is_exported_onnx(path: Path) -> bool:
    """Return whether a path is an exported ONNX model, rather than a float weights file.

    Raises:
        ModelError: it is a damaged ONNX file.
    """
    return path.suffix.lower() == ".onnx" and path.is_file() and bool(read_metadata(path)[0])


def _gains_by_another_export(model: ExportedModel) -> bool:
    """Return whether ONNX Runtime would run a file for OpenVINO in float, and we can export."""
    in_float = model.runtime == "onnxruntime" and model.description["placement"] == "deploy"
    return in_float and importlib.util.find_spec("torch") is not None


def may_have_gpu() -> bool:
    """Return whether PyTorch may find a GPU, without importing it."""
    if importlib.util.find_spec("torch") is None:
        return False
    if sys.platform != "linux":
        return True
    files = [*_GPU_FILES]
    with suppress(PackageNotFoundError):
        if version("torch").endswith("+xpu"):  # other builds don't use Intel's GPUs
            files.append("dri")
    return any((_DEVICES / name).exists() for name in files)


def find_exported(model: Path, network: str, runtime: str | None = None) -> Path | None:
    """Return the exported file of a model, from its folder or from the cache; else None.

    Args:
        model: name of a published model, run folder, checkpoint or weights file.
        network: network of a file of float weights.
        runtime: runtime that will run it; None for the fastest.
    """
    checkpoint = find_checkpoint(model)
    is_of_fit = checkpoint.name in (FINAL_CHECKPOINT, SLIM_CHECKPOINT)
    if is_of_fit and (delivered := _find_delivered(checkpoint, runtime)) is not None:
        return delivered
    key = cache_key(model, network)
    if key is None:
        return None
    path = cached_path(key, runtime)
    if not is_exported(path):
        return None
    with suppress(OSError):  # in a cache that can only be read
        os.utime(path)
    return path


def _find_delivered(checkpoint: Path, runtime: str | None) -> Path | None:
    """Return the export next to a model that suits the runtime, or else this CPU."""
    plain, best = checkpoint.with_name(MODEL_FILE), runtime or choose_runtime("openvino")
    for path in (for_target(plain, best), plain, for_target(plain, "onnxruntime")):
        with suppress(ModelError):  # of a file that is missing, or isn't ours
            model_file = ExportedModel(path, runtime)
            is_current = model_file.description.get("source") == digest_file(checkpoint)
            if is_current and not _gains_by_another_export(model_file):
                return path
    return None
