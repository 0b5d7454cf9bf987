"""Shorten absolute paths in reports and tables, since they tell the names of users and clients."""

import os
import re
import shlex
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

_START = r"(?<![^\s'\"`=,(\[{])"
"""Place in a text at which a path can begin."""
_FOLDERS = re.compile(_START + r"(?:/|[A-Za-z]:[\\/]|\\\\)(?:[^\s/\\'\"`,]+[/\\]+)+")
"""Folders of an absolute path without spaces."""


class PathShortener:
    """Makes paths relative to the working directory, or else keeps only their last part.

    Paths with the same last part keep as many parts as tell them apart.

    Args:
        sources: nested values with the paths to expect, as whole texts or as words of commands.
            Only these paths can have spaces, since a sentence doesn't show where a path ends.
    """

    def __init__(self, *sources: Any) -> None:
        paths = {Path(text) for text in _words(sources) if Path(text).is_absolute()}
        paths |= {Path.cwd()}
        self._short = {}
        for path in paths:
            if path.name:
                short = _shorten(path, paths - {path})
                self._short[str(path)] = short
                self._short[_in_quotes(str(path))] = _in_quotes(short)
        longest_first = sorted(self._short, key=len, reverse=True)
        known = "|".join(map(re.escape, longest_first)) or "(?!)"
        self._known = re.compile(rf"{_START}(?:{known})(?![\w-])")

    def __call__(self, value: Any) -> Any:
        """Return a text, or nested dictionaries and lists of texts, without absolute paths."""
        if isinstance(value, Mapping):
            return {self(key): self(item) for key, item in value.items()}
        if type(value) in (list, tuple):
            return type(value)(map(self, value))
        # Subclasses of str are finished HTML, and pictures are too long to search.
        if type(value) is not str or value.startswith(("data:image/", "data:video/")):
            return value
        text = self._known.sub(lambda match: self._short[match[0]], value)
        return _FOLDERS.sub("", text)


def _words(value: Any) -> Iterator[str]:
    """Yield the texts in nested values; of a ptq4vm command, the values of its arguments."""
    if isinstance(value, Mapping):
        value = [*value.items()]
    if isinstance(value, list | tuple):
        for item in value:
            yield from _words(item)
    elif isinstance(value, str) and value.startswith("ptq4vm "):
        with suppress(ValueError):  # quoted for another shell
            yield from (re.sub("^--[^=]*=", "", word) for word in shlex.split(value))
    elif isinstance(value, str | Path):
        yield str(value)


def _shorten(path: Path, others: set[Path]) -> str:
    here = Path.cwd()
    # Relative to / or /home, a path would still name its user.
    if path.is_relative_to(here) and len(here.parts) > 2:
        return str(path.relative_to(here))
    ending = Path()
    for folder in (path, *path.parents[:-1]):
        if str(folder) == os.path.expanduser("~"):  # noqa: PTH111  Path raises without a home
            return str("~" / ending)
        ending = folder.name / ending
        if all(other.parts[-len(ending.parts) :] != ending.parts for other in others):
            break
    return str(ending)


def _in_quotes(text: str) -> str:
    """Return a text as it appears between the quotes of a shell command."""
    return text.replace("'", "'\"'\"'")
