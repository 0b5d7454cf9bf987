"""Switch the W&B logger online when a sweep agent or ``WANDB_MODE`` asks for it."""

import os
import warnings
from collections.abc import Sequence

from jsonargparse import Namespace


def configured_loggers(settings: Namespace) -> list[Namespace]:
    """Return the ``init_args`` of each logger in a command's settings."""
    loggers = settings.get("trainer.logger")
    loggers = loggers if isinstance(loggers, list) else [loggers]
    classes = [logger for logger in loggers if isinstance(logger, Namespace)]
    return [logger.init_args for logger in classes if "init_args" in logger]


def go_online_(settings: Namespace, argv: Sequence[str]) -> None:
    """Put W&B's logger online if the environment asks for that, unless an option says otherwise.

    A sweep gets no result from an offline run, and ``logger/wandb.yaml`` is offline.

    Args:
        settings: parsed settings of a command, with ``trainer``; changed in place.
        argv: command line arguments.
    """
    is_sweep = "WANDB_SWEEP_ID" in os.environ
    if os.environ.get("WANDB_MODE", "online" if is_sweep else None) != "online":
        return
    arguments = [logger for logger in configured_loggers(settings) if "offline" in logger]
    options = [arg.partition("=")[0] for arg in argv if arg.startswith("--trainer.logger")]
    if not any(option.endswith(".offline") for option in options):
        for of_logger in arguments:
            of_logger.offline = False
    if is_sweep and all(of_logger.offline for of_logger in arguments):
        warnings.warn(
            "The sweep gets no result from this trial, which has no online logger of W&B. Add "
            "--config logger/wandb.yaml, without the option offline.",
            stacklevel=1,
        )
