"""Report mistyped options before the slow Lightning import."""

import ast
from collections.abc import Iterable
from pathlib import Path

from ptq4vm.cli.parsing.errors import ArgumentParser

_DEFERRED_OPTIONS = ("config", "print_config", "help", "data", "trainer", "rows")
"""Options to check later, since they need Lightning or the values in a config file."""


def check_options(parser: ArgumentParser, argv: Iterable[str]) -> None:
    """Parse the options that don't need PyTorch, and check the names of ``--data.*`` options.

    Args:
        parser: the command's parser, without ``data`` and ``trainer``. It is modified in place.
        argv: arguments after the command name.

    Raises:
        PTQ4VMError: An option doesn't exist, or its value has the wrong type.
    """
    parser.allow_abbrev = False  # reject --block_step as a typo of --block_steps
    add_data_names(parser)
    checked = []
    awaits_value = False  # True if the next argument may be the value of a skipped option
    for arg in argv:
        name, has_value, _ = arg.partition("=")
        group, *below = name.removeprefix("--").split(".")
        is_option = arg.startswith("--")
        is_later = is_option and group in _DEFERRED_OPTIONS
        if is_later and group == "data" and below:
            checked.append(f"--data.{below[0].removesuffix('+')}=")
        elif not is_later and (is_option or not awaits_value):
            checked.append(arg)
        awaits_value = is_later and not has_value
    parser.parse_args(checked)


def add_data_names(parser: ArgumentParser) -> None:
    """Add the datamodule's arguments, parsed from its source to avoid importing Lightning."""
    source = (Path(__file__).parents[2] / "data" / "datamodule.py").read_text(encoding="utf-8")
    functions = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.FunctionDef)]
    (constructor,) = [function for function in functions if function.name == "__init__"]
    for argument in constructor.args.args[1:]:
        parser.add_argument(f"--data.{argument.arg}", nargs="?")
