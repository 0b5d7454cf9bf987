"""Per-process and global batch sizes."""

import warnings
from collections.abc import Mapping, Sequence
from itertools import pairwise

BATCH_ARGUMENTS = ("batch_size", "global_batch_size", "steps_per_epoch")
"""Datamodule arguments that only a fit accepts."""
_LOCAL, _TOTAL = "--data.batch_size", "--data.global_batch_size"


def with_one_batch_size(argv: Sequence[str], files: Sequence[Mapping[str, object]]) -> list[str]:
    """Let the option for one kind of batch size reset the other kind, which a file may state.

    Args:
        argv: arguments of a fit.
        files: settings of its config files by dotted name, in the order in which they apply.
    """
    given = {arg.partition("=")[0] for arg in argv}
    if _TOTAL not in given and (_LOCAL in given or _replaces_total(files)):
        return [*argv, f"{_TOTAL}=null"]
    if _TOTAL in given and _LOCAL not in given and not _is_null(argv, _TOTAL):
        return [*argv, f"{_LOCAL}=1"]
    return list(argv)


def _replaces_total(files: Sequence[Mapping[str, object]]) -> bool:
    """Return whether a file states a batch size after the last one that states the total."""
    total, is_replaced = None, False
    for file in files:
        if "data.global_batch_size" in file:
            total, is_replaced = file["data.global_batch_size"], False
        elif "data.batch_size" in file:
            is_replaced = total is not None
    return is_replaced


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
