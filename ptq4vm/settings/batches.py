"""The rule for the two batch sizes: stating one replaces an earlier value of the other.

Where both are stated at once, a ``batch_size`` other than 1 holds, with a warning.
"""

import json
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from ptq4vm.errors import PTQ4VMError
from ptq4vm.recipes import read_settings
from ptq4vm.settings.sources import Source, read_sources

BATCH_ARGUMENTS = ("batch_size", "global_batch_size", "steps_per_epoch")
"""Datamodule arguments that only a fit accepts."""
_LOCAL, _TOTAL = "batch_size", "global_batch_size"


def with_other_batch_size(stated: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return data settings that were given at once, after the value that they imply.

    A number turns the other batch size off, and ``auto`` leaves both to the phase. The keys
    begin with ``prefix``.
    """
    local, total = prefix + _LOCAL, prefix + _TOTAL
    implied: dict[str, Any] = {}
    for name, other, off in ((local, total, None), (total, local, 1)):
        if stated.get(name) is not None and other not in stated:
            implied[other] = "auto" if stated[name] == "auto" else off
    return implied | dict(stated)


def choose_global_batch(batch_size: int, global_batch_size: int | None) -> int | None:
    """Return the global batch size, or None if the per-process batch size applies."""
    if batch_size == 1 or global_batch_size is None:
        return global_batch_size
    warnings.warn(
        f"The global batch size {global_batch_size} has no effect, since each process has a batch "
        f"size of {batch_size}. Give only one of them.",
        stacklevel=1,
    )
    return None


def with_one_batch_size(argv: Sequence[str], configurations: Sequence[Source]) -> list[str]:
    """Apply the rule to the last option or file that states a batch size.

    Args:
        argv: arguments of a fit.
        configurations: the values of its ``--config`` options.
    """
    stated = list(filter(None, map(_read_batch_sizes, read_sources(argv))))
    is_one_file = len(stated) == 1 and any(map(_read_batch_sizes, configurations))
    if not stated or is_one_file or len(stated[-1]) == 2:  # the datamodule sees what is meant
        return list(argv)
    options = []
    for name, value in with_other_batch_size(stated[-1]).items():
        # The parser reports a wrong type.
        text = value if isinstance(value, str) else json.dumps(value, default=str)
        options.append(f"--data.{name}={text}")
    return [*argv, *options]


def _read_batch_sizes(source: Source) -> dict[str, Any]:
    values = source.paths
    if isinstance(values.get("data"), str):  # a file with the settings of the data
        folder = Path() if source.file is None else source.file.parent
        with suppress(PTQ4VMError):  # the parser reports it
            values = Source({"data": read_settings(folder / values["data"])}).paths
    return {name: values[f"data.{name}"] for name in (_LOCAL, _TOTAL) if f"data.{name}" in values}
