"""Loggers that can receive pictures of your footage, and the W&B run of a job.

Lightning's own trackers get only numbers. The choice belongs to the logger, so it holds with any
list of callbacks.
"""

import os
import warnings
from collections.abc import Sequence
from typing import Any

from lightning.pytorch.loggers import Logger, TensorBoardLogger, WandbLogger

_RUNS_OF_JOBS: set[str] = set()
"""IDs of the W&B runs that jobs of this process have started."""
_FINISHED_RUNS: set[str] = set()
"""Those among them that a later job has finished."""
_NAMES_OF_JOBS: set[tuple[str, str]] = set()
"""Options of W&B runs that jobs have set, with their values."""


class WandbPictureLogger(WandbLogger):
    """Lightning's logger for Weights & Biases, with a switch for pictures.

    Args:
        log_pictures: also log frames and videos of your clips.
        kwargs: as for Lightning's logger.
    """

    def __init__(self, *, log_pictures: bool = False, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.log_pictures = log_pictures


class TensorBoardPictureLogger(TensorBoardLogger):
    """Lightning's logger for TensorBoard, with a switch for pictures.

    Args:
        log_pictures: also log frames of your clips.
        kwargs: as for Lightning's logger.
    """

    def __init__(self, *, log_pictures: bool = False, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.log_pictures = log_pictures


def wants_pictures(logger: Logger) -> bool:
    """Return whether the user has turned pictures on for a tracker."""
    return isinstance(logger, WandbPictureLogger | TensorBoardPictureLogger) and logger.log_pictures


def drop_anonymous(loggers: Sequence[Logger]) -> None:
    """Stop Lightning from passing ``anonymous=None``, which wandb deprecates and will refuse."""
    for logger in loggers:
        # The logger has no public way to leave the argument out.
        if isinstance(logger, WandbLogger) and logger._wandb_init.get("anonymous") is None:
            logger._wandb_init.pop("anonymous", None)


def name_wandb_run(loggers: Sequence[Logger], name: str, group: str, job_type: str) -> None:
    """Give a W&B run that hasn't started these values, unless the user has given others."""
    variables = {"name": "WANDB_NAME", "group": "WANDB_RUN_GROUP", "job_type": "WANDB_JOB_TYPE"}
    values = {"name": name, "group": group, "job_type": job_type}
    for logger in loggers:
        for key, variable in variables.items() if isinstance(logger, WandbLogger) else ():
            options = logger._wandb_init  # type: ignore[attr-defined]  # no public way after creation
            if options.get(key) is None and variable not in os.environ:
                options[key] = values[key]
                _NAMES_OF_JOBS.add((key, values[key]))


def switch_wandb_run(
    logger: WandbLogger, run_id: str | None, name: str, group: str, job_type: str
) -> bool:
    """Let a logger continue the run of a finished fit, or start one if ``run_id`` is None.

    Returns:
        False if that run is open already, or if the user has named or started another.
    """
    import wandb  # optional dependency

    if wandb.run is not None and wandb.run.id == run_id:
        logger._experiment = wandb.run  # the logger has no public way to change its run
        return False
    if logger.version in _RUNS_OF_JOBS:
        logger._experiment = None
    for key in ("name", "group", "job_type"):
        if (key, logger._wandb_init.get(key)) in _NAMES_OF_JOBS:
            del logger._wandb_init[key]
    name_wandb_run([logger], name, group, job_type)
    continue_wandb_run([logger], run_id)
    return logger.version in _RUNS_OF_JOBS


def wandb_run_id(loggers: Sequence[Logger]) -> str | None:
    """Return the ID of the run that W&B's logger writes; None without such a logger."""
    for logger in loggers:
        if isinstance(logger, WandbLogger):
            return str(logger.experiment.id)
    return None


def reopen_wandb_run(loggers: Sequence[Logger]) -> None:
    """Continue the run of a logger that is used again, after a later fit has finished its run."""
    for logger in loggers:
        if isinstance(logger, WandbLogger) and logger.version in _FINISHED_RUNS:
            run_id = logger.version
            _FINISHED_RUNS.remove(run_id)
            logger._experiment = None  # the logger has no public way to start a run again
            continue_wandb_run([logger], run_id)


def continue_wandb_run(loggers: Sequence[Logger], run_id: str | None) -> None:
    """Start the W&B run of a job, unless the user has named or started one.

    Args:
        loggers: the job's loggers.
        run_id: run of the interrupted job, which is continued; None for a new run.
    """
    drop_anonymous(loggers)
    for logger in loggers:
        if not isinstance(logger, WandbLogger) or logger.version is not None:
            continue
        import wandb  # optional dependency

        if wandb.run is not None and wandb.run.id in _RUNS_OF_JOBS:
            _FINISHED_RUNS.add(wandb.run.id)
            wandb.run._settings.quiet = True  # the fit has printed its own summary
            wandb.finish()  # otherwise Lightning would log this job to the previous run
        if wandb.run is not None or "WANDB_RUN_ID" in os.environ:
            continue
        # The logger has no public way to take an ID after its creation, and W&B reads its
        # environment variables once for all runs of a process.
        logger._wandb_init["id"] = run_id
        if run_id is not None and logger._wandb_init.get("resume") is None:
            logger._wandb_init["resume"] = "allow"  # the parser replaces Lightning's value by None
        try:
            run = logger.experiment
        except wandb.Error as error:
            if run_id is None:
                raise
            message = f"W&B can't continue run {run_id}, so this is a new one: {error}"
            warnings.warn(message, stacklevel=1)
            logger._wandb_init["id"] = None
            run = logger.experiment
        _RUNS_OF_JOBS.add(run.id)
        _FINISHED_RUNS.discard(run.id)
