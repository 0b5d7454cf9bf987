"""Terminal output: Rich without markup, so that names stay unchanged, and commands to paste."""

import os
import re
import shlex
import sys

from rich.console import Console
from rich.progress import TextColumn


def plain_console(*, stderr: bool = False) -> Console:
    """Return a console that prints ``[markup]`` and ``:emoji:`` literally, also in tables."""
    return Console(stderr=stderr, markup=False, emoji=False, highlight=False)


def text_column(template: str) -> TextColumn:
    """Return a text column of a progress bar that prints markup literally."""
    return TextColumn(template, markup=False)


def format_command(*words: object) -> str:
    """Return a command that can be pasted into this system's shell: sh, or cmd and PowerShell.

    Args:
        words: program and arguments, such as texts, paths and numbers.
    """
    quote = _quote_for_windows if sys.platform == "win32" else shlex.quote
    return " ".join(quote(str(word)) for word in words)


def _quote_for_windows(word: str) -> str:
    if re.fullmatch(r"[\w.:/\\+-]+", word):
        return word
    # PowerShell expands $ and ` in double quotes, and cmd has no single quotes. cmd sets PROMPT.
    if re.search(r"[$`]", word) and "PROMPT" not in os.environ:
        return "'" + word.replace("'", "''") + "'"
    # Programs read a backslash before a quote as an escape.
    escaped = re.sub(r'(\\+)(?="|$)', r"\1\1", word)
    return '"' + escaped.replace('"', '""') + '"'
