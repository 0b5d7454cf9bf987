"""What a fit stores of its W&B logger, and a logger that continues its run from that."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, TypedDict

from lightning.pytorch.loggers import Logger, WandbLogger

from ptq4vm.errors import PTQ4VMError
from ptq4vm.model_files import CONFIG
from ptq4vm.recipes import read_settings
from ptq4vm.results.run_folder import read_record
from ptq4vm.utils.files import parsed

_LOGGER = "wandb_logger"
"""Key in the record of a fit."""


class StoredLogger(TypedDict, total=False):
    """The settings of a logger that are read again. They are plain values, and name no class."""

    project: str | None
    entity: str | None
    name: str | None
    group: str | None
    job_type: str | None
    save_dir: str | None
    """See :func:`relative_save_dir`."""
    root_dir: str | None
    """The same folder as an absolute path."""
    offline: bool
    mode: str | None
    base_url: str | None


def relative_save_dir(logger: WandbLogger) -> Path:
    """Return the folder of a logger's runs as seen from the project; ``.`` if it is outside."""
    root = Path(logger.experiment.settings.root_dir).absolute()
    given = Path(logger.save_dir or ".")
    if (
        given.parts
        and root.parts[1:][-len(given.parts) :] == given.parts
        and ".." not in given.parts
    ):
        return given
    is_inside = root.is_relative_to(Path.cwd()) and ".." not in root.parts
    return root.relative_to(Path.cwd()) if is_inside else Path()


def describe_wandb_run(loggers: Sequence[Logger]) -> dict[str, Any]:
    """Return the facts for the record of a fit: the run that W&B's logger writes, and where."""
    for logger in loggers:
        if isinstance(logger, WandbLogger):
            run, settings = logger.experiment, logger.experiment.settings
            stored = StoredLogger(
                project=settings.project,
                entity=settings.entity,
                name=settings.run_name,
                group=settings.run_group,
                job_type=settings.run_job_type,
                save_dir=relative_save_dir(logger).as_posix(),
                root_dir=str(Path(settings.root_dir).absolute()),
                mode="disabled" if run.disabled else "offline" if run.offline else "online",
                base_url=settings.base_url,
            )
            return {"wandb_run": str(run.id), _LOGGER: stored}
    return {"wandb_run": None}


def read_logger(fit: Path) -> StoredLogger | None:
    """Return the settings of a fit's logger; None if the fit hasn't stored them."""
    settings: Any = read_record(fit).get(_LOGGER)
    if settings is None:  # up to 0.13, only the configuration has them
        settings = _find_in_configuration(fit)
    return parsed(settings, StoredLogger | None, "a logger of W&B", fit, "Correct its settings.")  # type: ignore[no-any-return]


def _find_in_configuration(fit: Path) -> dict[str, Any] | None:
    loggers = (read_settings(fit / CONFIG).get("trainer") or {}).get("logger")
    for logger in loggers if isinstance(loggers, list) else [loggers]:
        arguments = logger.get("init_args") if isinstance(logger, dict) else None
        if isinstance(arguments, dict) and "offline" in arguments:
            settings = arguments.get("settings")
            of_run = settings if isinstance(settings, dict) else {}
            return of_run | {key: value for key, value in arguments.items() if value is not None}
    return None


def continuing_logger(fit: Path) -> WandbLogger | None:
    """Return a logger for the project of a fit's run; None if it had no run, or a disabled one.

    Raises:
        PTQ4VMError: The fit hasn't stored its logger, or has used another server.
        ModuleNotFoundError: wandb isn't installed.
    """
    run_id = read_record(fit).get("wandb_run")
    if run_id is None:
        return None
    stored = read_logger(fit)
    if stored is None:
        raise PTQ4VMError(f"{fit} doesn't say which project its run {run_id} belongs to.")
    if stored.get("mode") == "disabled":
        return None
    from wandb.sdk.wandb_setup import singleton  # optional dependency

    is_offline = stored.get("offline") or stored.get("mode") in ("offline", "dryrun")
    server = stored.get("base_url")
    # Only the user chooses the server, which gets their key. A stored file doesn't.
    if not is_offline and server not in (None, singleton().settings.base_url):
        raise PTQ4VMError(f"The run of {fit} is on {server}. Set WANDB_BASE_URL to that server.")
    logger = WandbLogger(
        project=stored.get("project"),
        entity=stored.get("entity"),
        save_dir=stored.get("save_dir") or ".",
        offline=bool(is_offline),
        reinit="create_new",  # a run that the user has open isn't the fit's
    )
    # As an argument, `dir` would replace `save_dir`, by which the run names its files.
    logger._wandb_init["dir"] = _find_runs(fit, stored, run_id)
    return logger


def _find_runs(fit: Path, stored: StoredLogger, run_id: str) -> Path:
    """Return the folder that has a run's files, also in a moved project; by default ``runs``."""
    save_dir = stored.get("save_dir") or "."
    # The fit's own project first: a copy of a project has its own runs.
    folders = [project / save_dir for project in (*fit.resolve().parents, Path.cwd())]
    for folder in (*folders, Path(stored.get("root_dir") or ".")):
        if any(path.name.endswith(f"-{run_id}") for path in folder.glob("wandb/*run-*")):
            return folder
    return Path("runs")
