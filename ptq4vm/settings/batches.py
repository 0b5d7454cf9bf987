"""Per-process and global batch sizes."""

import json
import warnings
from collections.abc import Sequence
from itertools import groupby, pairwise

from ptq4vm.settings.sources import Source

BATCH_ARGUMENTS = ("batch_size", "global_batch_size", "steps_per_epoch")
"""Datamodule arguments that only a fit accepts."""
_LOCAL, _TOTAL = "--data.batch_size", "--data.global_batch_size"


def with_one_batch_size(argv: Sequence[str], configurations: Sequence[Source]) -> list[str]:
    """Let the last option or file that states one kind of batch size reset the other kind.

    Args:
        argv: arguments of a fit.
        configurations: the values of its ``--config`` options, in their order.
    """
    given = {arg.partition("=")[0] for arg in argv} & {_LOCAL, _TOTAL}
    if not given and (last := _last_batch_size(configurations)):
        argv, given = [*argv, last], {last.partition("=")[0]}
    if given == {_LOCAL}:
        return [*argv, f"{_TOTAL}=null"]
    if given == {_TOTAL} and not _is_null(argv, _TOTAL):
        return [*argv, f"{_LOCAL}=1"]
    return list(argv)


def _last_batch_size(configurations: Sequence[Source]) -> str | None:
    """Return the last of several files' batch sizes as an option; None if it states both kinds."""
    stated = []
    # The options of a recipe's row are configurations without a file, and count as one.
    for _, sources in groupby(configurations, lambda source: source.file):
        values = {f"--{path}": value for source in sources for path, value in source.paths.items()}
        names = values.keys() & {_LOCAL, _TOTAL}
        if names:
            stated.append([f"{name}={json.dumps(values[name], default=str)}" for name in names])
    return stated[-1][0] if len(stated) > 1 and len(stated[-1]) == 1 else None


def _is_null(argv: Sequence[str], option: str) -> bool:
    return f"{option}=null" in argv or (option, "null") in pairwise(argv)


def choose_global_batch(batch_size: int, global_batch_size: int | None) -> int | None:
    """Return the global batch size, or None if the per-process batch size applies.

    A ``batch_size`` other than 1 takes precedence, so that a script can override any file.
    """
    if batch_size == 1 or global_batch_size is None:
        return global_batch_size
    warnings.warn(
        f"The global batch size {global_batch_size} has no effect, since each process has a batch "
        f"size of {batch_size}. Give only one of them.",
        stacklevel=1,
    )
    return None
