"""The fit files that a recipe names, and what their settings are called in a run."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ptq4vm.errors import PTQ4VMError
from ptq4vm.recipes import find_shipped, read_settings, with_bases
from ptq4vm.settings.batches import BATCH_ARGUMENTS
from ptq4vm.settings.file_kinds import FIT, require_command

BIQ, GAC = "block_reconstruction", "gac"
CLASSES = {BIQ: "ptq4vm.phases.BlockReconstructionModule", GAC: "ptq4vm.phases.GACModule"}
COUNTS = {
    BIQ: {
        "block_steps": ("data", "steps_per_epoch"),
        "block_batch_size": ("data", "batch_size"),
        "block_global_batch_size": ("data", "global_batch_size"),
    },
    GAC: {
        "gac_epochs": ("trainer", "max_epochs"),
        "gac_batch_size": ("data", "batch_size"),
        "gac_global_batch_size": ("data", "global_batch_size"),
    },
}
"""Section and key in a fit of each count of a run, by phase."""
SHARED = ("network", "weights", "downsample_ratio", "target", "scoring")
"""Arguments of a phase that are the same in all rows of a run."""
FILES = ("checkpoint", "output")
"""Arguments of a phase that a run sets to its own files."""
LAUNCH = (
    "accelerator", "devices", "num_nodes", "strategy", "logger", "default_root_dir",
    "log_every_n_steps", "enable_progress_bar", "enable_checkpointing", "check_val_every_n_epoch",
    "val_check_interval", "limit_val_batches", "num_sanity_val_steps",
)  # fmt: skip
"""Trainer options that a run doesn't take from a fit file. None of them changes the model."""
_OF_ONE_FIT = (*BATCH_ARGUMENTS, "val_clips", "val_frames")


def find_fit_files(names: str | Sequence[str], folder: Path) -> list[Path]:
    """Return the files of a fit, each after its bases.

    Args:
        names: one file or several.
        folder: where to look before the working directory and the shipped files.

    Raises:
        PTQ4VMError: A file is missing, or is meant for another command.
    """
    files = []
    for name in [names] if isinstance(names, str) else names:
        places = (folder / Path(name).expanduser(), Path(name), find_shipped(name))
        path = next((place for place in places if place and place.is_file()), None)
        if path is None:
            raise PTQ4VMError(f"There is no fit file {name}. Name one such as fit/biq_w8a8.yaml.")
        chain = with_bases(path)
        require_command(FIT, chain)
        files += chain
    return files


def shared_settings(path: Path) -> dict[str, Any]:
    """Return what a fit file says about network, bits, target and clips, as settings of a run."""
    fit, arguments = _read_fit(path)
    run = {name: arguments[name] for name in SHARED if arguments.get(name, "auto") != "auto"}
    if fit.get("network"):
        run["network"] = fit["network"]
    if bits := _read_qconfig(arguments).get("bits"):
        run["bits"] = [bits]
    data = {name: value for name, value in fit["data"].items() if name not in _OF_ONE_FIT}
    if data.get("root") == "builtin":  # a fit file's word for "no clips yet"
        del data["root"]
    if type(fit.get("seed_everything")) is int:
        data.setdefault("seed", fit["seed_everything"])
    return {**run, "data": data}


def phase_settings(path: Path, phase: str) -> dict[str, Any]:
    """Return all that a fit file says, as settings of a run and of one of its phases.

    Raises:
        PTQ4VMError: The file has a setting that only a row can have.
    """
    fit, arguments = _read_fit(path)
    run = shared_settings(path)
    for name, (section, key) in COUNTS[phase].items():
        if key in fit[section]:
            run[name] = fit[section].pop(key)
    run["qconfig"] = {name: x for name, x in _read_qconfig(arguments).items() if name != "bits"}
    run["trainer"] = {name: x for name, x in fit["trainer"].items() if name not in LAUNCH}
    class_name = arguments.pop("class_path", CLASSES[phase]).rpartition(".")[2]
    run[phase] = {key: x for key, x in arguments.items() if key not in (*SHARED, *FILES, "qconfig")}
    others = [fit.get("optimizer"), fit.get("lr_scheduler"), fit["data"].get("steps_per_epoch")]
    if any(others) or not CLASSES[phase].endswith(f".{class_name}"):
        raise PTQ4VMError(
            f"{path} has a class, an optimizer or steps that `fits.{phase}` can't give all rows. "
            "Name it as the `config` of a row."
        )
    return {name: value for name, value in run.items() if value != {}}


def _read_fit(path: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the sections of one file, and the arguments of its phase."""
    fit: dict[str, Any] = {"model": {}, "data": {}, "trainer": {}}
    for name, value in read_settings(path).items():
        section, _, key = name.replace("model.init_args.", "model.").partition(".")
        if key:
            fit.setdefault(section, {})[key] = value
        elif section in fit and isinstance(value, dict):
            fit[section] |= value
        elif section == "model" and value is not None:
            fit["model"]["class_path"] = value
        else:
            fit.setdefault(section, value)
    arguments = fit["model"]
    return fit, arguments | (arguments.pop("init_args", None) or {})


def _read_qconfig(arguments: dict[str, Any]) -> dict[str, Any]:
    qconfig = arguments.get("qconfig") or {}
    return {"bits": qconfig} if isinstance(qconfig, str) else dict(qconfig)
