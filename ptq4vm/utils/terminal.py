"""Terminal output: Rich without markup, so that names stay unchanged, and commands to paste."""

import math
import os
import re
import shlex
import sys
import threading
from typing import Any

from rich.console import Console
from tqdm import tqdm

Cells = tuple[list[str], list[list[str]]]
"""Headings, and the cells of each row."""
NOTHING = "–"
"""Placeholder for missing values."""

# tqdm's default lock is shared between processes, so a killed rank would block the others.
tqdm.set_lock(threading.RLock())


class _Console(Console):
    def print(self, *objects: Any, **options: Any) -> None:
        """Print above the progress bars. A file's name can't send escape sequences."""
        objects = tuple(x.replace("\x1b", " ") if isinstance(x, str) else x for x in objects)
        with tqdm.external_write_mode(self.file):
            super().print(*objects, **options)


def plain_console(*, stderr: bool = False) -> Console:
    """Return a console that prints ``[markup]`` and ``:emoji:`` literally, also in tables."""
    return _Console(stderr=stderr, markup=False, emoji=False, highlight=False, force_jupyter=False)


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


def ratio(value: float | None, base: float | None) -> float | None:
    """Return a number's ratio to another; None where one of them is unknown, or not finite."""
    if value is None or not base or not math.isfinite(value / base):
        return None
    return value / base


def format_number(value: float | None) -> str:
    """Format with two decimals, or two significant digits below 0.1."""
    if value is None:
        return NOTHING
    value = float(value)
    if value != 0 and abs(value) < 0.1:
        return f"{value:.2g}"
    return f"{value:.2f}"
