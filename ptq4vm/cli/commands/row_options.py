"""Per-row overrides on the command line, such as ``--rows.brecq.options.rounding_lr 0.1``."""

import json
from dataclasses import asdict
from typing import Any

from jsonargparse import get_loader

from ptq4vm.errors import PTQ4VMError
from ptq4vm.parsing.argv import configurations_first, split_options
from ptq4vm.parsing.errors import ArgumentParser
from ptq4vm.pipeline import DEFAULT_ROWS

_PREFIX = "--rows."


def join_row_options(parser: ArgumentParser, argv: list[str]) -> list[str]:
    """Merge all ``--rows.*`` options into a single ``--rows`` option that lists every row.

    jsonargparse can only replace ``rows`` as a whole, which would drop the config file's values.

    Args:
        parser: parser of the command.
        argv: options, without the command.

    Raises:
        PTQ4VMError: An option names an unknown row, or no setting.
    """
    options, others = split_options(argv, "--rows")
    others += [arg for arg in options if not arg.startswith(_PREFIX)]
    changes = [arg.removeprefix(_PREFIX).split("=", 1) for arg in options if arg not in others]
    if not changes:
        return argv
    given = parser.parse_args(configurations_first(others)).as_dict()["rows"]
    rows = given or {name: asdict(method) for name, method in DEFAULT_ROWS.items()}
    for name, text in changes:
        method, *levels = name.split(".")
        if method not in rows:
            raise PTQ4VMError(
                f"Unknown method {method} in --rows.{name}. The run has {', '.join(rows)}."
            )
        if not levels:
            raise PTQ4VMError(
                f"--rows.{name} names no setting. Add one, as in --rows.{name}.title."
            )
        _set(rows[method], levels, get_loader("yaml")(text))
    return [*others, f"--rows={json.dumps(rows, default=str)}"]


def _set(settings: dict[str, Any], levels: list[str], value: Any) -> None:
    """Set a value in nested dictionaries."""
    *groups, name = levels
    for group in groups:
        settings = settings.setdefault(group, {})
    settings[name] = value
