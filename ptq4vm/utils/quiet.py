"""Silence Lightning's startup messages and expected warnings, and print other warnings once."""

import logging
import os
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager

_LOGGERS = (
    "lightning.pytorch.utilities.rank_zero",
    "lightning.pytorch.accelerators.cuda",
    "lightning.fabric.utilities.distributed",
    "lightning.fabric.utilities.seed",
)
_EXPECTED_WARNINGS = (
    "does not have many workers",
    "Found .* in eval mode at the start of training",  # quantization keeps the network in eval mode
    "The number of training batches .* is smaller than the logging interval",
    "Checkpoint directory .* exists and is not empty",  # a resumed run
    "Experiment logs directory .* exists and is not empty",  # it has the fit's own run.json
    "Starting from v1.9.0, .tensorboardX",  # without TensorBoard, fits log to CSV
    "The dirpath has changed from",  # a resumed fit, which writes a new version
    "resuming from a checkpoint that ended before the epoch ended",  # the sampler skips its batches
    "configure_optimizers. returned .None",  # rounding to nearest learns nothing
    "recommended to use .self.log",  # metrics are those of all processes already
    "compute.. method of metric .* was called before",  # on a rank without a clip
    "AccumulateGrad node's stream does not match",  # Lightning builds DDP on a side stream
    "LightningCLI's args parameter is intended",  # it always gets them
    "isinstance.treespec, LeafSpec",  # Lightning's use of PyTorch
)


@contextmanager
def ignore_expected_warnings() -> Iterator[None]:
    """Ignore the warnings of Lightning and PyTorch that every fit causes, and that are harmless."""
    with warnings.catch_warnings():
        for message in _EXPECTED_WARNINGS:
            warnings.filterwarnings("ignore", message=f".*{message}")
        yield


@contextmanager
def quiet_lightning() -> Iterator[None]:
    """Silence the startup messages of every Trainer, and expected warnings."""
    loggers = [logging.getLogger(name) for name in _LOGGERS]
    levels = [logger.level for logger in loggers]
    with ignore_expected_warnings():
        warnings.filterwarnings("ignore", category=FutureWarning)
        for logger in loggers:
            logger.setLevel(logging.WARNING)
        try:
            yield
        finally:
            for logger, level in zip(loggers, levels, strict=True):
                logger.setLevel(level)


class ShardWarning(UserWarning):
    """Warning about data that only this rank reads, so that rank 0 can't report it."""


@contextmanager
def short_warnings() -> Iterator[None]:
    """Print each warning once, and ptq4vm's own in the style of its errors.

    Python forgets which warnings it has shown whenever a library changes a filter.
    """
    usual = warnings.formatwarning
    shown: set[str] = set()

    def formatted(
        message: Warning | str,
        category: type[Warning],
        filename: str,
        lineno: int,
        line: str | None = None,
    ) -> str:
        if category is ShardWarning:
            text = f"ptq4vm: {message}\n"
        elif category is UserWarning and f"{os.sep}ptq4vm{os.sep}" in filename:
            text = f"ptq4vm: {message}\n" if _is_main_process() else ""
        else:
            text = usual(message, category, filename, lineno, line)
        if text in shown:
            return ""
        shown.add(text)
        return text

    warnings.formatwarning = formatted
    try:
        yield
    finally:
        warnings.formatwarning = usual


def _is_main_process() -> bool:
    # Commands without PyTorch have one process, and can't import this module.
    distributed = sys.modules.get("ptq4vm.utils.distributed")
    return distributed is None or bool(distributed.is_main_process())
