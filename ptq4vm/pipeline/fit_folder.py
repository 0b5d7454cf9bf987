"""The folder of a fit, and the checkpoints in a folder of fits."""

from itertools import count
from pathlib import Path

import lightning.pytorch as L
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from lightning.pytorch.plugins.environments import SLURMEnvironment

from ptq4vm.errors import PTQ4VMError
from ptq4vm.reporting.run_folder import RECORD

_NAMED = {"last": "**/last*.ckpt", "hpc": "hpc_ckpt_*.ckpt"}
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
        folder = Path(CSVLogger(trainer.default_root_dir).log_dir)
    folder.mkdir(parents=True, exist_ok=True)
    return folder.relative_to(Path.cwd()) if folder.is_relative_to(Path.cwd()) else folder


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


def find_resumed(root: str | Path, name: str | Path | None) -> str | None:
    """Return the checkpoint that ``--ckpt_path`` names; None if the job starts without one.

    ``last`` is the newest last.ckpt of all versions below the root: Lightning looks in the new
    version alone, and starts from the beginning. A SLURM job that was requeued resumes from ``hpc``
    without a name, as in Lightning.

    Raises:
        PTQ4VMError: There is no checkpoint of this name.
    """
    if name is None:
        return _find_newest(root, "hpc") if SLURMEnvironment.detect() else None
    if name == "best":
        raise PTQ4VMError("A new command has no best checkpoint. Give --ckpt_path a file, or last.")
    if name not in _NAMED:
        return str(name)
    newest = _find_newest(root, str(name))
    if newest is None:
        raise PTQ4VMError(f"There is no {name}.ckpt below {root}. Give the checkpoint's path.")
    return newest


def find_resumable(folder: Path) -> str | None:
    """Return the newest checkpoint in the folder of a run's fit, its own or a requeue's."""
    return _find_newest(folder, "last", "hpc")


def _find_newest(root: str | Path, *names: str) -> str | None:
    saved = [path for name in names for path in Path(root).glob(_NAMED[name])]
    return str(max(saved, key=lambda path: path.stat().st_mtime)) if saved else None


def remove_requeued(root: str | Path, resumed: str | None) -> None:
    """Remove the checkpoints that SLURM's requeues have left, if the fit resumed from one."""
    if resumed is not None and Path(resumed).match(_NAMED["hpc"]):
        remove_hpc_checkpoints(root)


def remove_hpc_checkpoints(root: str | Path) -> None:
    """Remove the checkpoints that SLURM's requeues have left; Lightning would load them."""
    for path in Path(root).glob(_NAMED["hpc"]):
        path.unlink(missing_ok=True)
