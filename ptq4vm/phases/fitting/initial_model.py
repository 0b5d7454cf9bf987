"""The model from which a phase starts, in folders of fits."""

import io
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import FINAL_CHECKPOINT, load_quantized, read_header
from ptq4vm.graph.loading import load_fit
from ptq4vm.graph.slim_checkpoint import load_slim
from ptq4vm.model_files import SLIM_CHECKPOINT, newest_first, record_of
from ptq4vm.models import weights_checksum
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.fitting.checkpoints import CONTRACT, RETRAINED, WholeCheckpoints
from ptq4vm.phases.fitting.requeue import slurm_job
from ptq4vm.quantizers import QConfig

Places = str | Path | Sequence[str | Path]
"""A quantized checkpoint or a folder of fits, or several of them."""


class Seed(NamedTuple):
    """Seed of the fit that looks for a start."""

    value: int
    is_given: bool
    """False for the default, which says less about the start than the fit's job does."""


def sweep_trial() -> str | None:
    """Return the ID of the trial, if the agent of a W&B sweep has started this process."""
    return os.environ.get("WANDB_RUN_ID") if "WANDB_SWEEP_ID" in os.environ else None


def _choose(models: Sequence[Path], seed: Seed | None) -> Path:
    """Return the newest model, preferring the fit's own sweep trial, seed, SLURM job and task.

    Args:
        models: at least one, the newest first.
        seed: seed of the fit; by default that of ``lightning.seed_everything``, if it was called.
    """
    if seed is None and "PL_GLOBAL_SEED" in os.environ:
        seed = Seed(int(os.environ["PL_GLOBAL_SEED"]), is_given=True)
    trial, job, task = sweep_trial(), slurm_job(), os.environ.get("SLURM_ARRAY_TASK_ID")

    def kinship(model: Path) -> tuple[bool, ...]:
        record = record_of(model)
        has_seed = seed is not None and record.get("seed") == seed.value
        return (
            trial is not None and record.get("sweep_trial") == trial,
            has_seed and seed is not None and seed.is_given,
            job is not None and record.get("slurm_job") == job,
            task is not None and str(record.get("slurm_job")).endswith(f"_{task}"),
            has_seed or "seed" not in record,
        )

    return max(models, key=kinship)  # which returns the first of equals


def latest_checkpoint(path: Places, seed: Seed | None = None) -> Path:
    """Return the quantized checkpoint in folders of fits that suits a fit best; a file unchanged.

    Raises:
        PTQ4VMError: there is none.
    """
    checkpoints = list_checkpoints(path)
    if checkpoints:
        return _choose(checkpoints, seed)
    first, *others = places = _as_paths(path)
    if first.suffix and not others:
        return first  # whoever reads it says that it is missing
    raise PTQ4VMError(
        f"No quantized checkpoint in {' or '.join(map(str, places))}. Run block reconstruction "
        "first, or name another file or folder with --model.checkpoint."
    )


def load_initial_model(path: Path) -> tuple[MattingModel, QConfig]:
    """Load a quantized checkpoint, or the network in a Lightning checkpoint as a fit writes it.

    Raises:
        PTQ4VMError: It has no quantized network.
    """
    network = load_fit(path) if path.suffix == ".ckpt" else None
    if network is not None and network.qconfig is not None:
        return network, network.qconfig
    return load_quantized(path)


def initial_bits(path: Path) -> str:
    """Return the bits of what :func:`load_initial_model` loads."""
    if path.suffix == ".ckpt":
        return load_initial_model(path)[1].bits
    return str(read_header(path)["qconfig"]["bits"])


def is_solved(path: Path) -> bool:
    """Return whether the weights of what :func:`load_initial_model` loads come from the solver."""
    if path.suffix != ".ckpt":
        return bool((read_header(path)["made"] or {}).get("solved"))
    settings = WholeCheckpoints().load_checkpoint(path).get(CONTRACT, {})
    return settings.get("rounding") == "solved" and settings["learn_rounding"]


def retrained_blocks(path: Path) -> list[str] | bool:
    """Return the names of the retrained blocks of what :func:`load_initial_model` loads.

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

    Raises:
        PTQ4VMError: The fit has started from another model than ``start``.
    """
    if not isinstance(fit, str | Path) or not Path(fit).is_file():
        return fit
    content = WholeCheckpoints().load_checkpoint(fit)
    arguments = content.get("hyper_parameters", {})
    if start is None:
        if "checkpoint" not in arguments or Path(arguments["checkpoint"]).exists():
            return fit
        start = Path(fit)
    elif "start" in content.get(CONTRACT, {}) and find_start(start, content) is None:
        raise PTQ4VMError(f"{start} is not the start of {fit}. Correct it, or leave it out.")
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
    for path in list_checkpoints(folder) if start is not None else ():
        if start == weights_checksum(load_initial_model(path)[0]):
            return path
    return None


def latest_slim(path: str | Path, seed: Seed | None = None) -> Path:
    """Return the full path of a slim model; of a folder of fits, the one that suits a fit best.

    Raises:
        PTQ4VMError: there is none.
    """
    path = Path(path).resolve()
    files = [path] if path.is_file() else list(path.rglob(SLIM_CHECKPOINT))
    if not files:
        raise PTQ4VMError(
            f"No slim model in {path}. Run fit/slim.yaml first, or correct --model.slim."
        )
    return _choose(newest_first(files), seed)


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


def list_checkpoints(places: Places) -> list[Path]:
    """Return the quantized checkpoints in these places, the newest first."""
    checkpoints = []
    for place in _as_paths(places):
        if place.is_file():
            checkpoints.append(place)
        else:
            # Fits of version 0.1 wrote runs/qdrop/quantized.safetensors: it stands for its folder.
            folder = place.parent if place.name == FINAL_CHECKPOINT else place
            checkpoints += folder.rglob(FINAL_CHECKPOINT)
    return newest_first(checkpoints)


def _as_paths(places: Places) -> list[Path]:
    return [Path(places)] if isinstance(places, str | Path) else [Path(place) for place in places]
