"""Names of the files of a quantized model, and how they are found in a folder."""

import json
import warnings
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any

from ptq4vm.errors import ModelError
from ptq4vm.utils.terminal import format_command
from ptq4vm.utils.walk import find_below

CONFIG = "config.yaml"
FINAL_CHECKPOINT = "quantized.safetensors"
"""Name of the finished quantized checkpoint in a run folder."""
MODEL_FILE = "model.onnx"
"""Name of the exported model next to it."""
SLIM_CHECKPOINT = "slim.safetensors"
"""Name of the float model with a slim decoder."""
START_CHECKPOINT = "start.safetensors"
"""In fits up to 0.10: name of the copy of the start, if the fit made the model worse."""
RECORD = "run.json"
"""Name of the record of a fit or run."""
REPORT = "report.html"
FITS = "fits.json"
"""Name of the index of a run of `quantize`, which lists its fits."""


def megabytes(path: Path) -> float:
    """Return the size of a file in 10⁶ bytes."""
    return path.stat().st_size / 1e6


def record_of(path: Path) -> dict[str, Any]:
    """Return the record of the fit or run that wrote a model or checkpoint; empty without one."""
    for folder in original_model(path).absolute().parents[:2]:
        with suppress(OSError, ValueError, RecursionError):
            record = json.loads((folder / RECORD).read_bytes())
            return record if isinstance(record, dict) else {}
    return {}


def original_model(path: Path) -> Path:
    """Return the fit's own model if ``path`` is the result of `quantize`; else that path."""
    with suppress(OSError, LookupError, TypeError, ValueError, AttributeError, RecursionError):
        run = path.absolute().parents[1]
        for bits, fits in json.loads((run / FITS).read_bytes())["fits"].items():
            if bits.lower() == path.absolute().parent.name:
                return Path(run, [*fits.values()][-1], FINAL_CHECKPOINT)
    return path


def newest_first(paths: Iterable[Path]) -> list[Path]:
    """Sort models or checkpoints by when their fits finished, or else last started.

    Copies and downloads lose the times of files. These count only within a fit, and without a
    record.
    """
    times = {}
    for path in paths:
        with suppress(FileNotFoundError):  # its job has just removed it
            written = path.stat().st_mtime
            times[path] = (_recorded_time(record_of(path)) or written, written)
    return sorted(times, key=lambda path: times[path], reverse=True)


def _recorded_time(record: dict[str, Any]) -> float | None:
    with suppress(LookupError, TypeError, ValueError):
        time = record.get("finished") or record["starts"][-1]["time"]
        return datetime.fromisoformat(time).timestamp()
    return None


def find_checkpoint(path: str | Path) -> Path:
    """Return the model to use from a folder; any other path unchanged.

    This is the result of :func:`find_fitted`, or of :func:`choose_better` for an old fit.

    Raises:
        ModelError: the folder has no model or several, or the better model is gone.
    """
    fitted = find_fitted(path)
    return fitted if fitted == Path(path) else choose_better(fitted)


def choose_better(fitted: Path) -> Path:
    """Return a fit's model; with a warning, its start if the record has a ``better_start``.

    Only fits up to 0.10 have that key. Later ones write the better model into their one file.

    Raises:
        ModelError: The start is better, but it is gone or has changed.
    """
    record = record_of(fitted) if fitted.with_name(RECORD).is_file() else {}
    if not record.get("better_start"):
        return fitted
    problem = f"The fit in {fitted.parent} made its model worse"
    start = fitted.with_name(START_CHECKPOINT)
    if not start.is_file():
        start = Path(str(record["better_start"]))
        if not _is_unchanged(start, since=_recorded_time(record) or 0.0):
            raise ModelError(
                f"{problem}, and its start {start} is gone or has changed. Name a model file: "
                f"the start, or {fitted}.",
                fitted,
            )
    warnings.warn(
        f"{problem}, so its start {start} is used. For the fit's own model, name {fitted}.",
        stacklevel=1,
    )
    return start


def _is_unchanged(path: Path, since: float) -> bool:
    return path.is_file() and max(path.stat().st_mtime, path.stat().st_ctime) <= since


def find_fitted(path: str | Path) -> Path:
    """Return the finished checkpoint or slim model in a folder; any other path unchanged.

    Raises:
        ModelError: the folder has none, or several.
    """
    path = Path(path)
    if not path.is_dir():
        return path
    checkpoints = list_results(path, FINAL_CHECKPOINT)
    if not checkpoints and not (path / "settings.json").exists():  # no unfinished run of `fast`
        checkpoints = list_results(path, SLIM_CHECKPOINT)
    if len(checkpoints) == 1:
        return checkpoints[0]
    if checkpoints:
        folders = ", ".join(str(checkpoint.parent) for checkpoint in checkpoints)
        raise ModelError(f"{path} has several models. Choose one of {folders}.", path)
    raise ModelError(
        f"{path} has no finished {FINAL_CHECKPOINT}. Finish its `ptq4vm fit` or `ptq4vm quantize` "
        "command, or name the model file.",
        path,
    )


def list_results(folder: Path, name: str) -> list[Path]:
    """Return the models below a folder. A run has one result, so skip its rows' models."""
    around = folder.absolute().parent  # the run, if this is its bits folder
    models = []
    for model in sorted(find_below(folder, name)):
        runs = [run for run in model.absolute().parents[2:] if run.is_relative_to(around)]
        if not any((run / FITS).is_file() for run in runs):
            models.append(model)
    return models


def exported_path(checkpoint: Path) -> Path:
    """Return where a model's export for every frame size belongs."""
    if checkpoint.name in (FINAL_CHECKPOINT, SLIM_CHECKPOINT):
        return checkpoint.with_name(MODEL_FILE)
    return checkpoint.with_suffix(".onnx")


def for_target(path: Path, target: str) -> Path:
    """Return the name of a further target's file, such as ``model_onnxruntime.onnx``."""
    return path.with_stem(f"{path.stem}_{target}")


def refuse_slim(path: Path) -> None:
    """Say how a slim model is quantized, where a command needs other weights.

    Raises:
        ModelError: The path is that of a slim model.
    """
    if path.name == SLIM_CHECKPOINT and path.is_file():
        fit = format_command("ptq4vm", "fit", "--config", "fit/biq_w8a8.yaml", "--model.slim", path)
        raise ModelError(f"{path} is a slim model in float. Quantize it with `{fit}`.", path)
