"""Normalize argv before the commands parse it."""

import glob
import os
import re
from collections.abc import Iterable, Sequence
from difflib import get_close_matches
from pathlib import Path

from ptq4vm.errors import PTQ4VMError
from ptq4vm.recipes import find_shipped, is_empty, read_settings, recipes_folder, with_bases
from ptq4vm.settings.file_kinds import FIT, QUANTIZE, require_command

_MAPPINGS = ("rows", "layer_bits", "dict_kwargs")
"""Settings with user-defined keys. Dashes in these keys must be preserved."""


_OPTION_WITH_SPACE = re.compile(r"^--\S*[\u00a0\u202f]|[\u00a0\u202f]--")


def did_you_mean(arg: str, known: Iterable[str]) -> str:
    """Return " Did you mean ...?" with the most similar known word; empty if none is similar."""
    matches = get_close_matches(arg, known, n=1, cutoff=0.75)
    return f" Did you mean {matches[0]}?" if matches else ""


def with_plain_dashes(argv: Sequence[str]) -> list[str]:
    """Restore ``--`` where a web page or chat app has turned it into an en or em dash.

    Raises:
        PTQ4VMError: An option has a non-breaking space next to it, as pasted text often does.
    """
    for arg in argv:
        if _OPTION_WITH_SPACE.search(arg):
            raise PTQ4VMError(
                f"{arg!r} has a non-breaking space, as copied text often does. Type an ordinary "
                "space instead."
            )
    return [re.sub(r"^[\u2013\u2014]-?(?=[a-z])", "--", arg) for arg in argv]


def with_underscores(argv: Sequence[str]) -> list[str]:
    """Replace dashes with underscores in option names, so that both spellings work."""
    end = argv.index("--") if "--" in argv else len(argv)
    return [*map(_with_underscores, argv[:end]), *argv[end:]]


def _with_underscores(arg: str) -> str:
    if not arg.startswith("--"):
        return arg
    name, equals, value = arg[2:].partition("=")
    groups = name.split(".")
    for level, group in enumerate(groups):
        groups[level] = group.replace("-", "_")
        if groups[level] in _MAPPINGS:
            break
    return f"--{'.'.join(groups)}{equals}{value}"


def with_long_config(argv: Sequence[str]) -> list[str]:
    """Expand ``-c``, which Lightning's commands also accept, to ``--config``."""
    return ["--config" if arg == "-c" else re.sub("^-c=?", "--config=", arg) for arg in argv]


def with_home(argv: Sequence[str]) -> list[str]:
    """Expand ``~`` where the shell doesn't, as in ``--out=~/a.mkv``."""
    expanded = []
    for arg in argv:
        name, equals, value = arg.partition("=") if arg.startswith("--") else ("", "", arg)
        value = os.path.expanduser(value)  # noqa: PTH111  Path would drop a slash at the end
        expanded.append(f"{name}{equals}{value}")
    return expanded


def with_wildcards_expanded(argv: Sequence[str]) -> list[str]:
    """Expand the wildcards ``*`` and ``?``, which Windows shells pass on unexpanded.

    Brackets aren't wildcards on Windows. A pattern that matches nothing is left unchanged.
    """
    expanded = []
    for arg in argv:
        is_pattern = not arg.startswith("-") and ("*" in arg or "?" in arg)
        paths = glob.glob(arg.replace("[", "[[]")) if is_pattern else []  # noqa: PTH207
        expanded += sorted(paths) or [arg]
    return expanded


def with_shipped_configurations(argv: Sequence[str]) -> list[str]:
    """Resolve paths such as ``--config fit/biq_w8a8.yaml`` to the files in the package."""
    found: list[str] = []
    for arg in argv:
        option = "--config=" if arg.startswith("--config=") else ""
        is_configuration = option or found[-1:] == ["--config"]
        shipped = find_shipped(arg.removeprefix(option)) if is_configuration else None
        found.append(arg if shipped is None else f"{option}{shipped}")
        if is_configuration and is_empty(arg.removeprefix(option)):
            raise PTQ4VMError(
                f"The configuration {arg.removeprefix(option)} is empty. Write settings into it, "
                "or leave it out."
            )
    return found


def list_configurations(argv: Sequence[str]) -> list[Path]:
    """Return the existing files that argv passes with ``--config``."""
    options, _ = split_options(argv, "--config")
    names = [option.partition("=")[2] for option in options]
    return [Path(name) for name in names if os.path.isfile(name)]  # noqa: PTH113  # takes any text


def with_base_configurations(argv: Sequence[str]) -> list[str]:
    """Insert each config file's ``base`` files before it in the argv of a fit.

    Raises:
        PTQ4VMError: A base is missing, a file is meant for another command, or a section is null.
    """
    options, others = split_options(argv, "--config")
    expanded = []
    for option in options:
        for file in list_configurations([option]):
            bases = with_bases(file)[:-1]
            if bases and bases[-1].parent.resolve() == recipes_folder().resolve():
                raise PTQ4VMError(
                    f"The base of {file} is a recipe. Run `{QUANTIZE} {file}`. For a fit, name a "
                    "base such as fit/biq_w8a8.yaml."
                )
            require_command(FIT, [*bases, file])
            _refuse_null_sections([*bases, file])
            expanded += [f"--config={base}" for base in bases]
        expanded.append(option)
    return list(argv) if expanded == options else [*expanded, *others]


def _refuse_null_sections(files: Iterable[Path]) -> None:
    """Refuse ``trainer: null`` and the like, on which Lightning's parser fails."""
    for file in files:
        settings = read_settings(file)
        for name in ("data", "trainer"):
            if settings.get(name, {}) is None:
                raise PTQ4VMError(f"{name} in {file} must be a group of settings, not null.")


def with_null_for_none(argv: Sequence[str]) -> list[str]:
    """Replace Python's ``None``, which a W&B agent passes, with YAML's ``null``."""
    if Path("None").exists():
        return list(argv)
    return [re.sub(r"^(--[^=]+=)None$", r"\1null", arg) for arg in argv]


def split_options(argv: Sequence[str], *groups: str) -> tuple[list[str], list[str]]:
    """Split argv into the options in ``groups``, as ``--name=value``, and everything else.

    A group such as ``--data`` includes its nested options, such as ``--data.root``.
    """
    chosen, others = [], []
    rest = iter(argv)
    for arg in rest:
        name, has_value, _ = arg.partition("=")
        if name.partition(".")[0] in groups:
            chosen.append(arg if has_value else f"{arg}={next(rest, '')}")
        else:
            others.append(arg)
    return chosen, others


def configurations_first(argv: Sequence[str]) -> list[str]:
    """Move config files to the front of argv, so that options always override them.

    The parsers give precedence to later arguments. W&B passes the options of a sweep in
    alphabetical order, which puts ``--bits`` before ``--config``.
    """
    if not any(arg.partition("=")[0] == "--config" for arg in argv):
        return list(argv)
    configurations, options, rest = [], [], list(argv)
    while rest:
        arg = rest.pop(0)
        if arg in ("--config", "--model") and rest and not rest[0].startswith("--"):
            arg = f"{arg}={rest.pop(0)}"
        # Also copy --model to the front: a file may set a class's arguments without naming it.
        if arg.startswith(("--config=", "--model=")):
            configurations.append(arg)
        if not arg.startswith("--config="):
            options.append(arg)
    return configurations + options
