"""Tracking of which settings are set explicitly, and by which file or option.

Settings are named by their paths without ``init_args``, such as ``gac.lr``. A group's path stands
for all of its settings. jsonargparse merges the values, and ``decide.py`` then applies its rules.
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
from ptq4vm.recipes import parse_config, recipes_folder
from ptq4vm.settings.batches import BATCH_PATHS
from ptq4vm.utils.yaml_files import SECTIONS

_RECIPE = "recipe."


class Source(NamedTuple):
    """Settings from one source: a file, a command-line option, or Python arguments."""

    settings: dict[str, Any]
    file: Path | None = None

    @property
    def paths(self) -> dict[str, Any]:
        """The values by dotted path. ``--model CLASS`` and ``data: {}`` state no setting."""
        return {
            path.replace(".init_args.", "."): value
            for path, value in flat_settings(self.settings).items()
            if path != "model" and not (path in SECTIONS and value == {})
        }

    @property
    def is_shipped(self) -> bool:
        """Whether this source is a configuration file that ships with ptq4vm."""
        return self.is_in(recipes_folder().parent)

    def is_in(self, folder: Path) -> bool:
        """Return whether this source is a file inside ``folder``, at any depth."""
        return self.file is not None and self.file.resolve().is_relative_to(folder.resolve())


def read_sources(argv: Sequence[str]) -> list[Source]:
    """Return the files and options in argv, in order. Usage errors are left to the parser."""
    sources = []
    for arg, following in pairwise([*argv, ""]):
        if not arg.startswith("--"):
            continue
        name, has_value, text = arg.removeprefix("--").partition("=")
        value: Any = text if has_value else following
        file = Path(value) if name in ("config", "model") and isfile(value) else None  # noqa: PTH113  # takes any text
        with suppress(OSError, ValueError, RecursionError, yaml.YAMLError):
            text = value if file is None else file.read_text(encoding="utf-8")
            value = parse_config(text, get_loader("yaml"))
        for key in () if name == "config" else reversed(name.split(".")):
            value = {key: value}
        if isinstance(value, dict):
            sources.append(Source(value, file))
    return sources


def explicit_keys(sources: Sequence[Source]) -> set[str]:
    """Return the paths that the user set explicitly, plus ``recipe.NAME`` for a shipped recipe.

    Shipped files don't count: they may change between the start of a job and its resumption.
    """
    own = [source for source in sources if not source.is_shipped]
    recipes = [each.file.stem for each in sources if each.file and each.is_in(recipes_folder())]
    stated = {path for source in own for path in source.paths}
    for local, total, _ in BATCH_PATHS:  # One kind of batch size also decides the other kind.
        last = last_source(sources, local, total)
        if not last.is_shipped and (last.paths.get(local) or last.paths.get(total)):
            stated |= {local, total}
    return stated | {f"{_RECIPE}{name}" for name in recipes[-1:]}  # The others are its bases.


def last_source(sources: Sequence[Source], *paths: str) -> Source:
    """Return the last source that sets one of these paths, or an empty source."""
    return next((each for each in reversed(sources) if each.paths.keys() & paths), Source({}))


def chosen_recipe(stated: Collection[str]) -> str | None:
    """Return the shipped recipe that the user selected, directly or as a base."""
    return next((name.removeprefix(_RECIPE) for name in stated if name.startswith(_RECIPE)), None)


def is_explicit(path: str, stated: Collection[str]) -> bool:
    """Return whether ``stated`` contains this path, a parent group, or a setting below the path."""
    return is_covered(path, stated) or any(name.startswith(f"{path}.") for name in stated)


def is_covered(path: str, stated: Collection[str]) -> bool:
    """Return whether ``stated`` contains this path or one of its parent groups."""
    return any(f"{path}.".startswith(f"{name}.") for name in stated)
