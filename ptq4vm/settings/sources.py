"""The files and options of a command, each with the settings that it has."""

from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from os.path import isfile
from pathlib import Path
from typing import Any, NamedTuple

import yaml
from jsonargparse import get_loader

from ptq4vm.errors import flat_settings
from ptq4vm.recipes import parse_config, recipes_folder
from ptq4vm.utils.yaml_files import SECTIONS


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
