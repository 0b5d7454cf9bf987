"""The sources of a job's settings: which file or option states which of them.

Settings are named by their paths without ``init_args``, such as ``gac.lr``. A group's path stands
for all of its settings. jsonargparse merges the values; ``decide.py`` has the rules that follow.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import pairwise
from os.path import isfile
from pathlib import Path
from typing import Any, NamedTuple

import yaml
from jsonargparse import get_loader

from ptq4vm.errors import flat_settings
from ptq4vm.recipes import recipes_folder
from ptq4vm.utils.yaml_files import parse_yaml

_RECIPE = "recipe."


class Source(NamedTuple):
    """Settings of a file, of an option, or of arguments in Python."""

    settings: dict[str, Any]
    file: Path | None = None

    @property
    def paths(self) -> dict[str, Any]:
        """The values by path. ``--model CLASS`` states none of the model's settings."""
        flat = flat_settings(self.settings)
        return {path.replace(".init_args.", "."): flat[path] for path in flat if path != "model"}

    @property
    def is_shipped(self) -> bool:
        """Whether it is one of ptq4vm's own configurations."""
        return self.is_in(recipes_folder().parent)

    def is_in(self, folder: Path) -> bool:
        """Return whether it is a file below a folder."""
        return self.file is not None and self.file.resolve().is_relative_to(folder.resolve())


def read_sources(argv: Sequence[str]) -> list[Source]:
    """Return the files and options of a command line, in order; the parser reports mistakes."""
    sources = []
    for arg, following in pairwise([*argv, ""]):
        if not arg.startswith("--"):
            continue
        name, has_value, text = arg.removeprefix("--").partition("=")
        value: Any = text if has_value else following
        file = Path(value) if name in ("config", "model") and isfile(value) else None  # noqa: PTH113  # takes any text
        with suppress(OSError, ValueError, RecursionError, yaml.YAMLError):
            text = value if file is None else file.read_text(encoding="utf-8")
            value = parse_yaml(text, get_loader("yaml"))
        for key in () if name == "config" else reversed(name.split(".")):
            value = {key: value}
        if isinstance(value, dict):
            sources.append(Source(value, file))
    return sources


def explicit_keys(sources: Sequence[Source]) -> set[str]:
    """Return the paths that the user states, and ``recipe.NAME`` for a shipped recipe.

    Shipped files don't count: they may change between the start of a job and its resumption.
    """
    own = [source for source in sources if not source.is_shipped]
    recipes = [each.file.stem for each in sources if each.file and each.is_in(recipes_folder())]
    stated = {path for source in own for path in source.paths}
    return stated | {f"{_RECIPE}{name}" for name in recipes[-1:]}  # its bases come before it


def chosen_recipe(stated: Collection[str]) -> str | None:
    """Return the shipped recipe that the user has named, or has built on."""
    return next((name.removeprefix(_RECIPE) for name in stated if name.startswith(_RECIPE)), None)


def is_explicit(path: str, stated: Collection[str]) -> bool:
    """Return whether a setting, its whole group, or a part of it is among these paths."""
    return is_covered(path, stated) or any(name.startswith(f"{path}.") for name in stated)


def is_covered(path: str, stated: Collection[str]) -> bool:
    """Return whether a setting or its whole group is among these paths."""
    return any(f"{path}.".startswith(f"{name}.") for name in stated)
