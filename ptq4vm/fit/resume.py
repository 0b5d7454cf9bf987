"""Find the checkpoint that a command resumes, among the fits in a folder."""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from ptq4vm.errors import PTQ4VMError
from ptq4vm.model_files import newest_first
from ptq4vm.phases.fitting.checkpoints import AtomicCheckpointIO
from ptq4vm.phases.fitting.requeue import REQUEUED, is_restarted, slurm_job
from ptq4vm.phases.fitting.resume_fingerprint import TRAINER_OPTIONS, to_jsonable
from ptq4vm.phases.recording.folder import read_if_intact
from ptq4vm.recipes import recipes_folder
from ptq4vm.reporting.run_folder import RECORD, Record, read_record
from ptq4vm.settings.sources import Source
from ptq4vm.utils.digests import short_hash

_CHECKPOINT_GLOBS = {"last": "**/last*.ckpt", "hpc": f"**/{REQUEUED}"}
"""Glob pattern under ``default_root_dir`` for each of Lightning's special checkpoint names."""
_GROUPS = ("model", "data", "network", "seed_everything", "optimizer", "lr_scheduler")
_TRAINER = {f"trainer.{name}" for name in (*TRAINER_OPTIONS, "max_epochs", "devices", "num_nodes")}
_NODE_LOCAL = ("data.root", "data.cache_dir", "data.num_workers")
"""Settings that may differ on each node, and so don't identify a fit."""
_SHIPPED = "config"
"""Key in ``Experiment.options`` that lists the shipped config files in use."""

Saved = dict[Path, Record]
"""Maps each checkpoint path to the record of its fit, newest first."""


class Experiment(NamedTuple):
    """Identifies a fit among the fits in one folder. Both fields are stored in ``run.json``."""

    key: str
    """Hash of the explicit model and data settings."""
    options: dict[str, Any]
    """Explicit model, data and trainer settings by dotted key, plus the shipped config names."""

    @classmethod
    def of(cls, sources: Sequence[Source]) -> "Experiment":
        """Build the experiment from a command's config files and options."""
        shipped = []
        values: dict[str, Any] = {}
        configs = recipes_folder().parent.resolve()
        for source in sources:
            if not source.is_shipped:
                values |= source.paths
            elif source.file is not None and not source.is_in(configs / "logger"):
                shipped.append(source.file.resolve().relative_to(configs).as_posix())
        paths = sorted(path for path in values if path not in _NODE_LOCAL)
        own = to_jsonable({path: values[path] for path in paths if path.startswith(_GROUPS)})
        trainer = to_jsonable({path: values[path] for path in paths if path in _TRAINER})
        return cls(short_hash(own), {**own, **trainer, _SHIPPED: shipped})

    def has_model_of(self, record: Record) -> bool:
        """Return whether a fit began with the same model and data; its trainer may differ."""
        shipped = (record.get("options") or {}).get(_SHIPPED)
        return record.get("experiment") == self.key and shipped == self.options[_SHIPPED]

    def matches_record(self, record: Record) -> bool:
        """Return whether a fit began with the same settings."""
        return record.get("options") == self.options

    def can_resume(self, record: Record) -> bool:
        """Return True if a fit has all these options, and resuming restores any others it has."""
        options = record.get("options") or {}
        is_included = all(options.get(path) == value for path, value in self.options.items())
        others = options.keys() - self.options.keys()
        are_restored = all(path.startswith(("model.", "data.")) for path in others)
        return is_included and are_restored and "data.seed" not in others


def find_resumed(
    root: str | Path,
    name: str | Path | None,
    experiment: Experiment | None = None,
    saved_fit: Path | None = None,
    fitting: bool = True,
) -> str | None:
    """Return the checkpoint that a command resumes or scores; None if it starts without one.

    The newest checkpoint that matches the command's options is preferred. Next comes the newest
    with the settings of ``saved_fit``, then the newest overall.

    Args:
        root: folder of all fits. Lightning itself would search only the new version folder.
        name: ``--ckpt_path``.
        experiment: the command's options.
        saved_fit: folder of the fit whose ``config.yaml`` the command names.
        fitting: False if the command only scores the checkpoint.

    Raises:
        PTQ4VMError: There is no checkpoint of this name.
    """
    if name == "best":
        raise PTQ4VMError("A new command has no best checkpoint. Give --ckpt_path a file, or last.")
    if name not in _CHECKPOINT_GLOBS:
        return None if name is None else str(name)
    experiment = experiment or Experiment.of([])
    saved = _list_saved(root, str(name))
    if saved_fit is not None and not saved_fit.resolve().is_relative_to(Path(root).resolve()):
        saved |= _list_saved(saved_fit, str(name))  # the fit was moved out of root
    if task := os.environ.get("SLURM_ARRAY_TASK_ID"):
        of_task = [path for path in saved if _task_of(saved[path]) in ("", task)]
    else:
        of_task = list(saved)
    same = [path for path in saved if experiment.has_model_of(saved[path])]
    twins = (
        [] if saved_fit is None else _list_same_settings(saved, saved_fit, own_first=not fitting)
    )
    candidates = [path for path in same if path in of_task] or same or twins or of_task
    if not candidates:
        whose = " of this task" if saved else ""
        raise PTQ4VMError(
            f"There is no {name}.ckpt{whose} below {root}. Give the checkpoint's path."
        )
    chosen = candidates[0]
    if fitting and saved[chosen].get("finished") and of_task:
        # The match is finished. The user may mean a newer, interrupted fit, without having repeated
        # all its options.
        newest = of_task[0]
        if not saved[newest].get("finished") and experiment.can_resume(saved[newest]):
            chosen = newest
    return str(_skip_step_zero(chosen, saved))


def _task_of(record: Record) -> str:
    return (record.get("slurm_job") or "").partition("_")[2]


def _list_same_settings(saved: Saved, fit: Path, own_first: bool) -> list[Path]:
    """Return the checkpoints of a fit, and of the fits that have resumed or repeated it."""
    record = read_record(fit)
    twins = [path for path in saved if saved[path].get("settings") == record["settings"]]
    if own_first and record.get("finished"):
        twins.sort(key=lambda path: not path.resolve().is_relative_to(fit.resolve()))
    return twins


def _skip_step_zero(newest: Path, saved: Saved) -> Path:
    """Return the newest checkpoint of the same unfinished fit, passing over any at step 0."""
    settings = saved[newest].get("settings")
    unfinished = [path for path in saved if path == newest or not saved[path].get("finished")]
    alike = [path for path in unfinished if settings and saved[path].get("settings") == settings]
    for path in alike if len(alike) > 1 else ():
        if AtomicCheckpointIO().load_checkpoint(path)["global_step"] > 0:
            return path
    return newest


def find_stopped(root: str | Path, experiment: Experiment) -> Path | None:
    """Return the checkpoint of the newest fit with these options, if that fit is unfinished."""
    for path, record in _list_saved(root, "last").items():
        if experiment.matches_record(record):
            return None if record.get("finished") else path
    return None


def find_resumable(folder: Path) -> str | None:
    """Return the newest checkpoint in a row's folder: ``last.ckpt`` or a SLURM requeue file."""
    return next(map(str, _list_saved(folder, "last", "hpc")), None)


def _list_saved(root: str | Path, *names: str) -> Saved:
    """Return the checkpoints under ``root`` that match ``names`` (``last``, ``hpc``)."""
    paths = [path for name in names for path in Path(root).glob(_CHECKPOINT_GLOBS[name])]
    return {path: read_if_intact(path.parent.parent) for path in newest_first(paths)}


# ---- SLURM's requeues ----------------------------------------------------------------------------


def find_requeued(root: str | Path, experiment: Experiment, data: Path | None) -> str | None:
    """Return the checkpoint that this command saved before its job was requeued, if any.

    Args:
        root: folder of the fits.
        experiment: the command's options.
        data: the command's ``data.root``.
    """
    if slurm_job() is None:
        return None
    own = _list_job_checkpoints(root, experiment, "hpc", *["last"] * is_restarted())
    # Prefer the same data folder, since a script may run one command on several datasets. Don't
    # require it, since a node-local copy of the data may have moved.
    folder = str(Path(data or ".").resolve())
    with_data = [path for path in own if own[path]["settings"]["data"]["root"] == folder]
    newest = next(iter(with_data or own), None)
    return None if newest is None or own[newest].get("finished") else str(newest)


def find_finished(root: str | Path, settings: Mapping[str, Any]) -> Path | None:
    """Return the folder of a fit with these settings and code that this SLURM job has finished.

    Args:
        root: folder of the fits.
        settings: settings of the command's fit.
    """
    for path in Path(root).rglob(RECORD):
        record = read_if_intact(path.parent)
        if record.get("slurm_job") != slurm_job() or not record.get("finished"):
            continue
        is_same = _comparable(record["settings"]) == _comparable(settings)
        if is_same and Path(record["model"]).is_file():
            return path.parent
    return None


def _comparable(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Leave out the data folder, which may be a node's own copy."""
    return {**settings, "data": settings["data"] | {"root": None}}


def _list_job_checkpoints(root: str | Path, experiment: Experiment, *names: str) -> Saved:
    """Return the checkpoints that this command has written in this SLURM job."""
    return {
        path: record
        for path, record in _list_saved(root, *names).items()
        if record.get("slurm_job") == slurm_job() and experiment.matches_record(record)
    }


def remove_requeued(root: str | Path, resumed: str | Path | None, experiment: Experiment) -> None:
    """Remove the requeue checkpoints of a finished fit, without touching other jobs."""
    for path in _list_job_checkpoints(root, experiment, "hpc") if slurm_job() else ():
        path.unlink(missing_ok=True)
    if resumed is not None and Path(resumed).match(REQUEUED):
        remove_hpc_checkpoints(Path(resumed).parent)


def remove_hpc_checkpoints(folder: Path) -> None:
    """Remove SLURM requeue checkpoints, which Lightning would otherwise load automatically."""
    for path in folder.glob(REQUEUED):
        path.unlink(missing_ok=True)
