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
    stated = [] if given else _list_batch_sizes(configurations)
    if len(stated) > 1 and len(stated[-1]) == 1:  # treat the last file's value as an option
        [(name, value)] = stated[-1].items()
        text = json.dumps(value, default=str)  # the parser reports a wrong type
        argv, given = [*argv, f"{name}={text}"], {name}
    if given == {_LOCAL}:
        return [*argv, f"{_TOTAL}=null"]
    if given == {_TOTAL} and not _is_null(argv, _TOTAL):
        return [*argv, f"{_LOCAL}=1"]
    return list(argv)


def _list_batch_sizes(configurations: Sequence[Source]) -> list[dict[str, object]]:
    """Return the batch sizes of each file that states any, by option name."""
    stated = []
    # The options of a recipe's row are configurations without a file, and count as one.
    for _, sources in groupby(configurations, lambda source: source.file):
        values = {f"--{path}": value for source in sources for path, value in source.paths.items()}
        if sizes := {name: values[name] for name in (_LOCAL, _TOTAL) if name in values}:
            stated.append(sizes)
    return stated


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
