"""Answer to a mistyped option before Lightning is imported, which takes seconds."""

import ast
from collections.abc import Iterable
from pathlib import Path

from ptq4vm.cli.mistakes import ArgumentParser

_LATER = ("config", "print_config", "help", "data", "trainer", "rows")
"""Options that need Lightning, or the settings of a configuration."""


def check_options(parser: ArgumentParser, words: Iterable[str]) -> None:
    """Parse the options that need no PyTorch, and check the names of those below ``--data``.

    Args:
        parser: parser of the command, without the groups ``data`` and ``trainer``. It is changed.
        words: words behind the command.

    Raises:
        PTQ4VMError: An option doesn't exist, or its value has another type.
    """
    for name in _data_arguments():
        parser.add_argument(f"--data.{name}", nargs="?")
    checked = []
    is_later = False
    for word in words:
        if word.startswith("--"):
            name, has_value, _ = word.partition("=")
            levels = name.removeprefix("--").split(".")
            if levels[0] == "data" and len(levels) > 1:
                checked.append(f"--data.{levels[1].removesuffix('+')}=")
            if levels[0] in _LATER:
                is_later = not has_value  # the next word is its value
                continue
        if not is_later:
            checked.append(word)
        is_later = False
    parser.parse_args(checked)


def _data_arguments() -> list[str]:
    """Read the arguments of the datamodule in its source code, since it is a class of Lightning."""
    source = (Path(__file__).parents[1] / "data" / "datamodule.py").read_text(encoding="utf-8")
    functions = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.FunctionDef)]
    (constructor,) = [function for function in functions if function.name == "__init__"]
    return [argument.arg for argument in constructor.args.args[1:]]
