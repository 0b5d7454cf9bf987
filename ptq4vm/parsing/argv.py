"""Normalize argv before the commands parse it."""

import glob
import os
import shlex
from collections.abc import Iterable, Sequence
from difflib import get_close_matches
from pathlib import Path

from ptq4vm.errors import PTQ4VMError
from ptq4vm.recipes import find_shipped, is_empty, read_settings, with_bases, with_decoded_files
from ptq4vm.settings.batches import with_one_batch_size
from ptq4vm.settings.sources import read_sources

LIGHTNING_COMMANDS = ("fit", "validate", "test", "predict")
_OTHER_KINDS = {"rows": "ptq4vm quantize --recipe", "parameters": "wandb sweep"}
"""A key that only the files of another command have, with that command."""
_MAPPINGS = ("layer_bits", "dict_kwargs")
"""Settings with user-defined keys. Dashes in these keys must be preserved."""


def did_you_mean(arg: str, known: Iterable[str]) -> str:
    """Return " Did you mean ...?" with the most similar known word; empty if none is similar."""
    matches = get_close_matches(arg, known, n=1, cutoff=0.75)
    return f" Did you mean {matches[0]}?" if matches else ""


def normalize_arguments(command: str, argv: Sequence[str]) -> tuple[list[str], list[Path]]:
    """Return the arguments for a command's parser, and the config files that the user named.

    Raises:
        PTQ4VMError: A config file is empty, lacks its base, or is meant for another command.
    """
    words = normalize_words(command, argv)
    configurations = list_configurations(words)
    if command in LIGHTNING_COMMANDS:
        words = with_base_configurations(words)
    if command != "quantize":  # quantize does this for each of its fits
        words = with_decoded_files(configurations_first(words))
    if command in LIGHTNING_COMMANDS:
        words = with_one_batch_size(words, read_sources(split_options(words, "--config")[0]))
    return words, configurations


def normalize_words(command: str, argv: Sequence[str]) -> list[str]:
    """Resolve dashes in option names, ``-c``, ``~``, ``None`` and the names of shipped files."""
    is_lightning = command in LIGHTNING_COMMANDS
    is_sweepable = is_lightning or command == "quantize"
    words: list[str] = []
    for arg in argv:
        if is_lightning and arg.startswith("-c"):  # Lightning's short form
            arg = "--config" if arg == "-c" else f"--config={arg[2:].removeprefix('=')}"
        is_option = arg.startswith("--") and "--" not in words
        name, equals, value = arg.partition("=") if is_option else ("", "", arg)
        # The shell doesn't expand --out=~/a.mkv, and Path would drop a slash at the end.
        value = os.path.expanduser(value)  # noqa: PTH111
        if is_sweepable and equals and value == "None" and not Path(value).exists():
            value = "null"  # a W&B agent passes Python's None
        if value and (name == "--config" or words[-1:] == ["--config"]):
            value = _find_configuration(value)
        words.append(f"{_with_underscores(name)}{equals}{value}")
    return words


def _with_underscores(option: str) -> str:
    groups = option[2:].split(".")
    for level, group in enumerate(groups):
        groups[level] = group.replace("-", "_")
        if groups[level] in _MAPPINGS:
            break
    return option[:2] + ".".join(groups)


def _find_configuration(name: str) -> str:
    """Resolve a name such as ``fit/biq_w8a8.yaml`` to the file in the package."""
    if is_empty(name):
        raise PTQ4VMError(
            f"The configuration {name} is empty. Write settings into it, or leave it out."
        )
    return str(find_shipped(name) or name)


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
            _refuse_other_kinds(file)
            _refuse_null_sections([*bases, file])
            expanded += [f"--config={base}" for base in bases]
        expanded.append(option)
    return list(argv) if expanded == options else [*expanded, *others]


def _refuse_other_kinds(file: Path) -> None:
    for key in _OTHER_KINDS.keys() & read_settings(file).keys():
        raise PTQ4VMError(
            f"This configuration sets `{key}`, so it is meant for another command. Run "
            f"`{_OTHER_KINDS[key]} {shlex.quote(str(file))}`."
        )


def _refuse_null_sections(files: Iterable[Path]) -> None:
    """Refuse ``trainer: null`` and the like, on which Lightning's parser fails."""
    for file in files:
        settings = read_settings(file)
        for name in ("data", "trainer"):
            if settings.get(name, {}) is None:
                raise PTQ4VMError(f"{name} in {file} must be a group of settings, not null.")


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
