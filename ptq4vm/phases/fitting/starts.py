"""The model from which a phase starts, in folders of fits."""

import io
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import FINAL_CHECKPOINT, load_quantized, read_header
from ptq4vm.graph.loading import load_fit
from ptq4vm.graph.slim_checkpoint import load_slim
from ptq4vm.model_files import SLIM_CHECKPOINT
from ptq4vm.models import weights_checksum
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.fitting.checkpoints import CONTRACT, RETRAINED, WholeCheckpoints
from ptq4vm.quantizers import QConfig

Places = str | Path | Sequence[str | Path]
"""A quantized checkpoint or a folder of fits, or several of them."""


def latest_checkpoint(path: Places) -> Path:
    """Return the newest quantized checkpoint in folders of fits; the path of a file unchanged.

    Raises:
        PTQ4VMError: there is none.
    """
    checkpoints = _list_checkpoints(path)
    if checkpoints:
        return checkpoints[0]
    first, *others = places = _as_paths(path)
    if first.suffix and not others:
        return first  # whoever reads it says that it is missing
    raise PTQ4VMError(
        f"No quantized checkpoint in {' or '.join(map(str, places))}. Run block reconstruction "
        "first, or name another file or folder with --model.checkpoint."
    )


def load_start(path: Path) -> tuple[MattingModel, QConfig]:
    """Load a quantized checkpoint, or the network in a Lightning checkpoint as a fit writes it.

    Raises:
        PTQ4VMError: It has no quantized network.
    """
    network = load_fit(path) if path.suffix == ".ckpt" else None
    if network is not None and network.qconfig is not None:
        return network, network.qconfig
    return load_quantized(path)


def bits_of_start(path: Path) -> str:
    """Return the bits of what :func:`load_start` loads."""
    if path.suffix == ".ckpt":
        return load_start(path)[1].bits
    return str(read_header(path)["qconfig"]["bits"])


def is_solved(path: Path) -> bool:
    """Return whether the weights of what :func:`load_start` loads come from the solver."""
    if path.suffix != ".ckpt":
        return bool((read_header(path)["made"] or {}).get("solved"))
    settings = WholeCheckpoints().load_checkpoint(path).get(CONTRACT, {})
    return settings.get("rounding") == "solved" and settings["learn_rounding"]


def retrained_blocks(path: Path) -> list[str] | bool:
    """Return the names of the retrained blocks of what :func:`load_start` loads.

    Version 0.4 stored only True, if the whole encoder was among them.
    """
    if path.suffix == ".ckpt":
        return WholeCheckpoints().load_checkpoint(path).get(RETRAINED) or []
    made = read_header(path)["made"] or {}
    return made.get("retrained_blocks") or made.get("retrained") or []


def with_start(fit: Any, start: Path | None) -> Any:
    """Return a Lightning checkpoint of global calibration that names a start which exists.

    The start only gives the network its form, so the checkpoint itself can replace a missing one.

    Args:
        fit: the checkpoint: a path, or anything else that Lightning reads.
        start: present place of the start; None for the place that the checkpoint names.
    """
    if not isinstance(fit, str | Path) or not Path(fit).is_file():
        return fit
    content = WholeCheckpoints().load_checkpoint(fit)
    arguments = content.get("hyper_parameters", {})
    if start is None:
        if "checkpoint" not in arguments or Path(arguments["checkpoint"]).exists():
            return fit
        start = Path(fit)
        content[CONTRACT]["start"] = weights_checksum(load_start(start)[0])
    content["hyper_parameters"] = {**arguments, "checkpoint": str(start)}
    buffer = io.BytesIO()
    torch.save(content, buffer)
    buffer.seek(0)
    return buffer


def find_start(folder: Places, resumed: Mapping[str, Any]) -> Path | None:
    """Return the checkpoint in folders of fits from which an interrupted fit started.

    It isn't the newest one if block reconstruction has run again since.

    Args:
        folder: ``checkpoint`` of the fit.
        resumed: content of the Lightning checkpoint from which the fit is resumed.
    """
    start = (resumed.get(CONTRACT) or {}).get("start")
    for path in _list_checkpoints(folder) if start is not None else ():
        if start == weights_checksum(load_start(path)[0]):
            return path
    return None


def latest_slim(path: str | Path) -> Path:
    """Return the full path of a slim model; of a folder of fits, the newest in it.

    Raises:
        PTQ4VMError: there is none.
    """
    path = Path(path).resolve()
    files = [path] if path.is_file() else list(path.rglob(SLIM_CHECKPOINT))
    if not files:
        raise PTQ4VMError(
            f"No slim model in {path}. Run fit/slim.yaml first, or correct --model.slim."
        )
    return max(files, key=lambda file: file.stat().st_mtime)


def load_slim_of(teacher: MattingModel, path: Path) -> MattingModel:
    """Load a slim model, at the downsample ratio of its float network.

    Raises:
        PTQ4VMError: it can't be read, or has learned from another network.
    """
    slim = load_slim(path)
    origin = slim.float_model or {}
    if origin.get("checksum") != weights_checksum(teacher):
        raise PTQ4VMError(
            f"{path} has learned from {slim.name} with the weights {origin.get('weights')}, not "
            "from this float network. Set --model.network and --model.weights to those."
        )
    slim.downsample_ratio = teacher.downsample_ratio
    return slim


def _list_checkpoints(places: Places) -> list[Path]:
    """Return the quantized checkpoints in these places, the newest first."""
    checkpoints = []
    for place in _as_paths(places):
        if place.is_file():
            checkpoints.append(place)
        else:
            # Fits of version 0.1 wrote runs/qdrop/quantized.safetensors: it stands for its folder.
            folder = place.parent if place.name == FINAL_CHECKPOINT else place
            checkpoints += folder.rglob(FINAL_CHECKPOINT)
    return sorted(checkpoints, key=lambda file: file.stat().st_mtime, reverse=True)


def _as_paths(places: Places) -> list[Path]:
    return [Path(places)] if isinstance(places, str | Path) else [Path(place) for place in places]
