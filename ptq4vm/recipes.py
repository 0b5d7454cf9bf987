"""Finds and reads configuration files: the user's, and those that ship with the package."""

import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import yaml

from ptq4vm.errors import PTQ4VMError
from ptq4vm.migrations.configs import upgrade_config
from ptq4vm.utils.files import decode_text
from ptq4vm.utils.yaml_files import parse_yaml, read_yaml

DEFAULT_RECIPE = "w8a8"
_HERE = Path(__file__).parent
CODE_FOLDERS: list[str] = []
"""Folders that :func:`find_classes_beside` has added to ``sys.path``."""


def recipes_folder() -> Path:
    """Return the recipes folder: inside an installed package, or next to it in a checkout."""
    installed = _HERE / "lightning_configs"
    return (installed if installed.is_dir() else _HERE.parent / "lightning_configs") / "quantize"


def find_shipped(name: str, folder: Path = Path()) -> Path | None:
    """Return the configuration in the package that a relative path stands for.

    Args:
        name: a path such as ``fit/biq_w8a8.yaml`` or ``lightning_configs/fit/biq_w8a8.yaml``.
        folder: where the user's own file of this name would be, which takes precedence.

    Returns:
        The file; None if the user has one, or if the package has none.
    """
    configs = recipes_folder().parent
    path = Path(name)
    for shipped in configs.rglob("*.yaml"):
        if path in (shipped.relative_to(configs), shipped.relative_to(configs.parent)):
            return None if (folder / path).exists() else shipped
    return None


def list_recipes() -> dict[str, str]:
    """Return the first comment line of each recipe, by name."""
    summaries = {}
    for path in sorted(recipes_folder().glob("*.yaml")):
        first = path.read_text(encoding="utf-8").partition("\n")[0]
        summaries[path.stem] = first.removeprefix("# ")
    return summaries


def find_recipe(name: str | Path) -> Path:
    """Return the file of a recipe: a shipped one by its name, or else the user's.

    Raises:
        PTQ4VMError: There is no such recipe.
    """
    names = list_recipes()
    if str(name) in names:
        return recipes_folder() / f"{name}.yaml"
    if not _is_file(name):
        raise PTQ4VMError(f"Expected a file or a recipe of {', '.join(names)}, got {str(name)!r}.")
    return Path(name)


def with_bases(path: Path) -> list[Path]:
    """Return the files of a configuration: its chain of ``base`` files first, then ``path``.

    A base is a file, relative to the one that names it, or a shipped file.

    Raises:
        PTQ4VMError: The base is missing or circular.
    """
    files = [path]
    while isinstance(base := read_settings(files[0]).get("base"), str):
        base_file = find_shipped(base, files[0].parent) or files[0].parent / base
        if not base_file.is_file() or base_file.resolve() in {path.resolve() for path in files}:
            raise PTQ4VMError(
                f"{files[0]} names the base {base!r}, which is no other file relative to it. Name "
                "a file, or a shipped one such as fit/biq_w8a8.yaml."
            )
        files.insert(0, base_file)
    return files


def find_classes_beside(configurations: Iterable[str | Path]) -> None:
    """Let Python import files from the folders of configurations, and from the working directory.

    They come last in ``sys.path``, so that none of them hides an installed package.

    Args:
        configurations: paths of YAML files; anything else is ignored.
    """
    folders = [Path(path).parent for path in configurations if _is_file(path)]
    # The record next to a fit's config.yaml says where the classes were found.
    records = [read_settings(folder / "run.json") for folder in folders]
    folders += [Path(name) for record in records for name in record.get("code_folders", ())]
    for folder in (*folders, Path()):
        name = str(folder.resolve())
        if name not in sys.path:
            sys.path.append(name)
            CODE_FOLDERS.append(name)


def _is_file(path: str | Path) -> bool:
    try:
        return Path(path).is_file()
    except OSError:  # settings themselves instead of a path: too long for one
        return False


def is_empty(path: str) -> bool:
    """Return whether a path is a file with nothing but blank lines and comments."""
    if not _is_file(path):
        return False
    lines = decode_text(Path(path).read_bytes(), "replace").splitlines()
    return all(line.strip()[:1] in ("", "#") for line in lines)


def with_decoded_files(argv: Iterable[str]) -> list[str]:
    """Replace each YAML file that isn't ASCII by its settings, since encodings differ."""
    decoded: list[str] = []
    for arg in argv:
        option, equals, value = arg.partition("=") if arg.startswith("--") else ("", "", arg)
        name = option or (decoded[-1] if decoded else "")
        is_yaml = name == "--config" or (
            name.startswith("--") and value.endswith((".yaml", ".yml"))
        )
        data = Path(value).read_bytes() if is_yaml and _is_file(value) else b""
        is_plain = data.isascii() and b"\0" not in data  # which UTF-16 has
        if not is_plain and (settings := read_settings(Path(value))):
            value = yaml.safe_dump(settings, sort_keys=False)
        decoded.append(f"{option}{equals}{value}")
    return decoded


def parse_config(text: str, load: Callable[[str], Any]) -> Any:
    """Parse a configuration or the value of an option, for jsonargparse and with its ``load``."""
    return upgrade_config(parse_yaml(text, load))


def read_settings(path: Path) -> dict[str, Any]:
    """Return the settings of one file; none if it can't be read, which the command's parser says.

    Raises:
        PTQ4VMError: Its encoding is unknown.
    """
    try:
        settings = upgrade_config(read_yaml(path))
    except OSError, ValueError, RecursionError, yaml.YAMLError:
        return {}
    return settings if isinstance(settings, dict) else {}
