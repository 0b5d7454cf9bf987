"""Claims the folder of a new fit, so that fits that start together never share one."""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from copy import copy
from itertools import count
from pathlib import Path

import lightning.pytorch as L
from lightning.pytorch.loggers import CSVLogger, Logger, TensorBoardLogger
from lightning.pytorch.plugins.environments import SLURMEnvironment

from ptq4vm.errors import PTQ4VMError
from ptq4vm.results.run_folder import METRICS, NOISE, RECORD, ROLES, SHEET, Record, read_record
from ptq4vm.utils.overwrite import require_replaceable
from ptq4vm.utils.progress import print_notes


def require_local(path: str | Path | None, option: str) -> None:
    """Refuse a URL, which would silently become a local folder such as ``s3:``."""
    if re.match(r"[A-Za-z][\w+]+:[/\\]", str(path)):
        raise PTQ4VMError(
            f"{option} is the URL {path}, but a fit writes only to local or mounted folders. Name "
            "such a folder, and upload it afterwards."
        )


def claim_folder(trainer: L.Trainer) -> Path:
    """Create and return the folder of a fit, such as ``lightning_logs/version_0``.

    If a CSV or TensorBoard logger writes under ``default_root_dir``, the fit uses that logger's
    folder. Other loggers, such as W&B, have no such folder, so the fit gets the next free version
    number. The folder is created immediately, so that a concurrent fit takes the next number.
    """
    require_local(trainer.default_root_dir, "default_root_dir")
    _claim_version(trainer)
    logger = _folder_logger(trainer)
    folder = _new_version(trainer.default_root_dir) if logger is None else Path(logger.log_dir)
    folder.mkdir(parents=True, exist_ok=True)
    return folder.relative_to(Path.cwd()) if folder.is_relative_to(Path.cwd()) else folder


def avoid_finished(folder: Path) -> Path:
    """Return ``folder``, or create one next to it if it has the record of an existing model.

    Raises:
        OutputError: The folder isn't a fit's, and has files that a fit would replace.
    """
    record = read_if_intact(folder)
    if "settings" not in record:
        files = [folder / name for name in (RECORD, METRICS, NOISE, ROLES, SHEET)]
        require_replaceable(files, lambda _: False)
    if not record.get("finished") or not Path(record.get("model", "")).is_file():
        return folder
    free = next(sibling for sibling in _siblings(folder.resolve()) if _create(sibling))
    print_notes([f"folder      {folder} has a finished fit, so this fit is recorded in {free}"])
    return free


def _siblings(folder: Path) -> Iterator[Path]:
    return (folder.with_name(f"{folder.name}_{number}") for number in count(1))


def claim_logs(loggers: Iterable[Logger]) -> list[Logger]:
    """Create a free version folder for each logger without a version; return those loggers.

    Lightning counts the folders first and creates its own later, so jobs that start together
    would pick the same number.
    """
    claimed: list[Logger] = []
    for logger in loggers:
        # The loggers have no public way to tell whether the version is set, or to change it.
        is_open = isinstance(logger, CSVLogger | TensorBoardLogger) and logger._version is None
        if is_open and "://" not in str(logger.save_dir):
            while not _create(Path(logger.log_dir)):  # type: ignore[arg-type]
                logger._version = int(logger.version) + 1  # type: ignore[attr-defined,arg-type]
            claimed.append(logger)
    return claimed


def _claim_version(trainer: L.Trainer) -> None:
    """Create the loggers' folders, switching to a free version if another fit has taken one."""
    claimed = claim_logs(trainer.loggers)
    logger = _folder_logger(trainer)
    if logger is None or logger in claimed:
        return
    taken = Path(logger.log_dir)
    if _create(taken) or not _is_of_other_fit(logger):
        return
    free = next(folder for folder in _siblings(taken) if _create(folder))
    renamed = copy(logger)
    renamed._version, renamed._experiment = free.name, None
    trainer.loggers = [renamed if each is logger else each for each in trainer.loggers]


def _is_of_other_fit(logger: CSVLogger | TensorBoardLogger) -> bool:
    """Return whether the existing folder of a logger with a fixed version is another fit's.

    Lightning fixes the version as soon as anything reads it. A stopped fit may resume there.
    """
    if logger.version == SLURMEnvironment.job_id():  # the version of every fit in the job
        return True
    if logger._experiment is not None:  # this logger has written there
        return False
    folder = Path(logger.log_dir)
    was_just_claimed = not any(folder.iterdir())
    return was_just_claimed or bool(read_if_intact(folder).get("finished"))


def _folder_logger(trainer: L.Trainer) -> CSVLogger | TensorBoardLogger | None:
    """Return the first logger that has a numbered folder below ``default_root_dir``."""
    root = Path(trainer.default_root_dir).resolve()
    for logger in trainer.loggers:
        is_numbered = isinstance(logger, CSVLogger | TensorBoardLogger)
        if is_numbered and Path(logger.log_dir).resolve().is_relative_to(root):  # type: ignore[arg-type]
            return logger  # type: ignore[return-value]
    return None


def _new_version(root: str) -> Path:
    first = CSVLogger(root)
    folders = (Path(first.root_dir, f"version_{number}") for number in count(int(first.version)))
    return next(folder for folder in folders if _create(folder))


def _create(folder: Path) -> bool:
    """Create a folder; return False if it exists. Only one of several processes gets True."""
    try:
        folder.mkdir(parents=True)
    except FileExistsError:
        if not folder.is_dir():
            raise
        return False
    return True


def read_if_intact(folder: Path) -> Record:
    """Return the record in a folder; empty if it is missing or damaged."""
    with suppress(PTQ4VMError):  # a damaged record of another fit must not stop this fit
        return read_record(folder)
    return {}
