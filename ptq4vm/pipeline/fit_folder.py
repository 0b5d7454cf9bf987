"""The folder of a fit, and the checkpoints in a folder of fits."""

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path

import lightning.pytorch as L
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from lightning.pytorch.plugins.environments import SLURMEnvironment

from ptq4vm.digests import short_hash
from ptq4vm.errors import PTQ4VMError
from ptq4vm.phases.fitting.checkpoints import WholeCheckpoints
from ptq4vm.phases.fitting.contract import plain
from ptq4vm.phases.fitting.requeue import REQUEUED, slurm_job
from ptq4vm.recipes import recipes_folder
from ptq4vm.reporting.run_folder import RECORD, Record, read_record
from ptq4vm.settings.stated import Source

_NAMED = {"last": "**/last*.ckpt", "hpc": f"**/{REQUEUED}"}
"""Lightning's names of checkpoints, and their files below ``default_root_dir``."""


def claim_folder(trainer: L.Trainer) -> Path:
    """Create and return the folder of a fit, such as ``lightning_logs/version_0``.

    It is the folder of a CSV or TensorBoard logger that writes below ``default_root_dir``. Other
    loggers, such as W&B's, have none: the fit then gets the next free number. The folder is created
    as soon as it is chosen, so that a fit that starts at the same time takes the next one.
    """
    root = Path(trainer.default_root_dir).resolve()
    for logger in trainer.loggers:
        is_numbered = isinstance(logger, CSVLogger | TensorBoardLogger)
        if is_numbered and Path(logger.log_dir).resolve().is_relative_to(root):  # type: ignore[arg-type]
            folder = Path(logger.log_dir)  # type: ignore[arg-type]
            break
    else:
        folder = _new_version(trainer.default_root_dir)
    folder.mkdir(parents=True, exist_ok=True)
    return folder.relative_to(Path.cwd()) if folder.is_relative_to(Path.cwd()) else folder


def _new_version(root: str) -> Path:
    first = CSVLogger(root)
    for version in count(int(first.version)):
        folder = Path(first.root_dir, f"version_{version}")
        with suppress(FileExistsError):  # another task of an array has just taken it
            folder.mkdir(parents=True)
            break
    return folder


def number_within_job(trainer: L.Trainer) -> None:
    """Give a second fit in a SLURM job its own folder; Lightning names both after the job."""
    job = SLURMEnvironment.job_id()
    logger = trainer.logger
    if job is None or not isinstance(logger, CSVLogger | TensorBoardLogger):
        return
    folder = Path(logger.log_dir)
    if logger.version != job or not (folder / RECORD).exists():
        return
    names = (f"{folder.name}_{number}" for number in count(1))
    version = next(name for name in names if not folder.with_name(name).exists())
    numbered = type(logger)(logger.save_dir, logger.name, version)
    trainer.loggers = [numbered, *trainer.loggers[1:]]


def experiment_key(sources: Sequence[Source]) -> str:
    """Return a hash of the user's settings that tell apart the fits in one folder."""
    groups = ("model", "data", "network", "recipe", "seed_everything", "optimizer", "lr_scheduler")
    values: dict[str, object] = {}
    for source in sources:
        if not source.is_in(recipes_folder().parent):
            values |= {path: x for path, x in source.paths.items() if path.startswith(groups)}
    for name in ("data.root", "data.cache_dir", "data.num_workers"):  # each node may have its own
        values.pop(name, None)
    return short_hash(plain(dict(sorted(values.items()))))


def find_resumed(root: str | Path, name: str | Path | None, experiment: str) -> str | None:
    """Return the checkpoint that a command resumes; None if it starts without one.

    Args:
        root: folder of the fits. Lightning would look in the new version alone.
        name: ``--ckpt_path``.
        experiment: :func:`experiment_key` of the command. Fits with the same one come first.

    Raises:
        PTQ4VMError: There is no checkpoint of this name.
    """
    if name == "best":
        raise PTQ4VMError("A new command has no best checkpoint. Give --ckpt_path a file, or last.")
    if name not in _NAMED:
        return None if name is None else str(name)
    saved = _list_saved(root, str(name))
    if task := os.environ.get("SLURM_ARRAY_TASK_ID"):
        others = [path for path in saved if _task_of(saved[path]) in ("", task)]
    else:
        others = list(saved)
    same = [path for path in saved if saved[path].get("experiment") == experiment]
    candidates = [path for path in same if path in others] or same or others
    if not candidates:
        whose = " of this task" if saved else ""
        raise PTQ4VMError(
            f"There is no {name}.ckpt{whose} below {root}. Give the checkpoint's path."
        )
    return str(_past_false_starts(candidates[0], saved))


def _task_of(record: Record) -> str:
    return (record.get("slurm_job") or "").partition("_")[2]


def _past_false_starts(newest: Path, saved: dict[Path, Record]) -> Path:
    """Return the newest checkpoint of the same unfinished fit that has taken any step."""
    settings = saved[newest].get("settings")
    unfinished = [path for path in saved if path == newest or not saved[path].get("finished")]
    alike = [path for path in unfinished if settings and saved[path].get("settings") == settings]
    for path in alike if len(alike) > 1 else ():
        if WholeCheckpoints().load_checkpoint(path)["global_step"] > 0:
            return path
    return newest


def find_requeued(root: str | Path, experiment: str) -> str | None:
    """Return the checkpoint that this SLURM job has left before its requeue, if any."""
    if slurm_job() is None:
        return None
    is_restarted = os.environ.get("SLURM_RESTART_COUNT", "0") != "0"
    own = _list_own(root, experiment, "hpc", *["last"] * is_restarted)
    if not own and is_restarted:  # version 0.5 has left them in the root
        own = _newest_first(Path(root).glob(REQUEUED))
    return str(own[0]) if own else None


def _list_own(root: str | Path, experiment: str, *names: str) -> list[Path]:
    saved, own = _list_saved(root, *names), {"slurm_job": slurm_job(), "experiment": experiment}
    return [path for path, record in saved.items() if own.items() <= record.items()]


def _list_saved(root: str | Path, *names: str) -> dict[Path, Record]:
    """Return the checkpoints of these names with the records of their fits, the newest first."""
    saved: dict[Path, Record] = {}
    for path in _newest_first(path for name in names for path in Path(root).glob(_NAMED[name])):
        saved[path] = {}
        with suppress(PTQ4VMError):  # another fit's damaged record must not stop this one
            saved[path] = read_record(path.parent.parent)
    return saved


def _newest_first(paths: Iterable[Path]) -> list[Path]:
    times = {}
    for path in paths:
        with suppress(FileNotFoundError):  # its job has just finished
            times[path] = path.stat().st_mtime
    return sorted(times, key=lambda path: -times[path])


def find_resumable(folder: Path) -> str | None:
    """Return the newest checkpoint in the folder of a run's fit, its own or a requeue's."""
    return next(map(str, _list_saved(folder, "last", "hpc")), None)


def remove_requeued(root: str | Path, resumed: str | None, experiment: str) -> None:
    """Remove the checkpoints of a finished fit's requeues, and no other job's."""
    for path in _list_own(root, experiment, "hpc") if slurm_job() else ():
        path.unlink(missing_ok=True)
    if resumed is not None and Path(resumed).match(REQUEUED):
        remove_hpc_checkpoints(Path(resumed).parent)


def remove_hpc_checkpoints(folder: Path) -> None:
    """Remove the checkpoints that SLURM's requeues have left; Lightning would load them."""
    for path in folder.glob(REQUEUED):
        path.unlink(missing_ok=True)
