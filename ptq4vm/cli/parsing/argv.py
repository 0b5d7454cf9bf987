"""Words of a command line, as the parsers of the commands expect them."""

import glob
import os
import re
from collections.abc import Iterable, Sequence
from difflib import get_close_matches
from pathlib import Path

from ptq4vm.errors import PTQ4VMError
from ptq4vm.recipes import find_shipped, is_empty, recipes_folder, with_bases

_MAPPINGS = ("rows", "layer_bits", "dict_kwargs")
"""Settings below which users choose the names, which may have dashes."""


_OPTION_WITH_SPACE = re.compile(r"^--\S*[\u00a0\u202f]|[\u00a0\u202f]--")


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return " Did you mean ...?" with the most similar known word; empty if none is similar."""
    matches = get_close_matches(word, known, n=1, cutoff=0.75)
    return f" Did you mean {matches[0]}?" if matches else ""


def with_plain_dashes(words: Sequence[str]) -> list[str]:
    """Return the words with ``--`` for the long dash that web pages and chats make of it.

    Raises:
        PTQ4VMError: A word has a non-breaking space before or after an option, likewise copied.
    """
    for word in words:
        if _OPTION_WITH_SPACE.search(word):
            raise PTQ4VMError(
                f"{word!r} has a non-breaking space, as copied text often does. Type an ordinary "
                "space instead."
            )
    return [re.sub(r"^[\u2013\u2014]-?(?=[a-z])", "--", word) for word in words]


def with_underscores(words: Sequence[str]) -> list[str]:
    """Return the words with underscores in names of options, in which dashes may be typed too."""
    end = words.index("--") if "--" in words else len(words)
    return [*map(_with_underscores, words[:end]), *words[end:]]


def _with_underscores(word: str) -> str:
    if not word.startswith("--"):
        return word
    name, equals, value = word[2:].partition("=")
    groups = name.split(".")
    for level, group in enumerate(groups):
        groups[level] = group.replace("-", "_")
        if groups[level] in _MAPPINGS:
            break
    return f"--{'.'.join(groups)}{equals}{value}"


def with_long_config(words: Sequence[str]) -> list[str]:
    """Return the words with ``--config`` for ``-c``, which Lightning's commands take too."""
    return ["--config" if word == "-c" else re.sub("^-c=?", "--config=", word) for word in words]


def with_home(words: Sequence[str]) -> list[str]:
    """Return the words with the home folder for a ~ that shells leave, as in ``--out=~/a.mkv``."""
    expanded = []
    for word in words:
        name, equals, value = word.partition("=") if word.startswith("--") else ("", "", word)
        value = os.path.expanduser(value)  # noqa: PTH111  Path would drop a slash at the end
        expanded.append(f"{name}{equals}{value}")
    return expanded


def with_wildcards_expanded(words: Sequence[str]) -> list[str]:
    """Return the words with the matching paths for ``*`` and ``?``, which Windows shells leave.

    Brackets are no wildcards on Windows. A pattern that matches nothing stays as it is.
    """
    expanded = []
    for word in words:
        is_pattern = not word.startswith("-") and ("*" in word or "?" in word)
        paths = glob.glob(word.replace("[", "[[]")) if is_pattern else []  # noqa: PTH207
        expanded += sorted(paths) or [word]
    return expanded


def with_shipped_configurations(words: Sequence[str]) -> list[str]:
    """Return the words with the package's files for paths such as ``--config fit/biq.yaml``."""
    found: list[str] = []
    for word in words:
        option = "--config=" if word.startswith("--config=") else ""
        is_configuration = option or found[-1:] == ["--config"]
        shipped = find_shipped(word.removeprefix(option)) if is_configuration else None
        found.append(word if shipped is None else f"{option}{shipped}")
        if is_configuration and is_empty(word.removeprefix(option)):
            raise PTQ4VMError(
                f"The configuration {word.removeprefix(option)} is empty. Write settings into it, "
                "or leave it out."
            )
    return found


def list_configurations(words: Sequence[str]) -> list[Path]:
    """Return the files that the words name with ``--config``."""
    options, _ = split_options(words, "--config")
    names = [option.partition("=")[2] for option in options]
    return [Path(name) for name in names if os.path.isfile(name)]  # noqa: PTH113  # takes any text


def with_base_configurations(words: Sequence[str]) -> list[str]:
    """Return the words of a fit with the ``base`` files of each configuration before it.

    Raises:
        PTQ4VMError: A base is missing, or is a recipe of `quantize`.
    """
    options, others = split_options(words, "--config")
    expanded = []
    for option in options:
        for file in list_configurations([option]):
            bases = with_bases(file)[:-1]
            if bases and bases[-1].parent.resolve() == recipes_folder().resolve():
                raise PTQ4VMError(
                    f"The base of {file} is a recipe of `ptq4vm quantize`. In a fit, write "
                    f"`recipe: {bases[-1].stem}`, or name a base such as fit/biq_w8a8.yaml."
                )
            expanded += [f"--config={base}" for base in bases]
        expanded.append(option)
    return list(words) if expanded == options else [*expanded, *others]


def with_null_for_none(words: Sequence[str]) -> list[str]:
    """Return the words with YAML's ``null`` for Python's ``None``, which a W&B agent passes."""
    if Path("None").exists():
        return list(words)
    return [re.sub(r"^(--[^=]+=)None$", r"\1null", word) for word in words]


def split_options(words: Sequence[str], *groups: str) -> tuple[list[str], list[str]]:
    """Return the options of these names or below them, as ``--name=value``, and all other words."""
    chosen, others = [], []
    rest = iter(words)
    for word in rest:
        name, has_value, _ = word.partition("=")
        if name.partition(".")[0] in groups:
            chosen.append(word if has_value else f"{word}={next(rest, '')}")
        else:
            others.append(word)
    return chosen, others


def configurations_first(words: Sequence[str]) -> list[str]:
    """Return the words with configurations in front, so that options win wherever they stand.

    Parsers let the later one win. W&B gives the options of a sweep in alphabetical order, so that
    ``--bits`` comes before ``--config``.
    """
    if not any(word.partition("=")[0] == "--config" for word in words):
        return list(words)
    configurations, options, rest = [], [], list(words)
    while rest:
        word = rest.pop(0)
        if word in ("--config", "--model") and rest and not rest[0].startswith("--"):
            word = f"{word}={rest.pop(0)}"
        if word.startswith(("--config=", "--model=")):  # a file may have the class's settings alone
            configurations.append(word)
        if not word.startswith("--config="):
            options.append(word)
    return configurations + options
