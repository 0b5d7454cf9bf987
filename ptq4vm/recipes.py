"""Recipes included in the package."""

import codecs
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import yaml

from ptq4vm.errors import PTQ4VMError
from ptq4vm.migrations.configs import upgrade_config, upgrade_phase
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


def find_recipe(name: str) -> Path:
    """Return the configuration file of a recipe.

    Raises:
        PTQ4VMError: There is no recipe of this name.
    """
    names = list_recipes()
    if name not in names:
        raise PTQ4VMError(
            f"Expected a recipe of {', '.join(names)}, got {name!r}. A file of your own is given "
            "with --config FILE."
        )
    return recipes_folder() / f"{name}.yaml"


def find_configuration(name: str) -> Path:
    """Return the file of a configuration: the user's, a shipped one, or a recipe by its name.

    Raises:
        PTQ4VMError: There is none.
    """
    return Path(name) if Path(name).is_file() else find_shipped(name) or find_recipe(name)


def with_bases(path: Path) -> list[Path]:
    """Return the files of a configuration: its chain of ``base`` files first, then ``path``.

    A base is a file, relative to the one that names it, a shipped file, or the name of a recipe.

    Raises:
        PTQ4VMError: The base is missing or circular.
    """
    files = [path]
    while isinstance(base := read_settings(files[0]).get("base"), str):
        base_file = find_shipped(base, files[0].parent) or files[0].parent / base
        if not base_file.is_file() and base in list_recipes():
            base_file = find_recipe(base)
        if not base_file.is_file() or base_file.resolve() in {path.resolve() for path in files}:
            raise PTQ4VMError(
                f"{files[0]} names the base {base!r}, which is no other file relative to it and no "
                f"recipe. Name a file, or one of {', '.join(list_recipes())}."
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
    lines = Path(path).read_bytes().removeprefix(codecs.BOM_UTF8).splitlines()
    return all(line.strip()[:1] in (b"", b"#") for line in lines)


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
    except (OSError, ValueError, RecursionError, yaml.YAMLError):
        return {}
    return settings if isinstance(settings, dict) else {}


def settings_of_run(
    path: Path, custom_clips: bool = False, stored: dict[str, Any] | None = None
) -> dict[str, Any] | None:
    """Return the settings of a run as a configuration of `ptq4vm quantize` has them.

    Args:
        path: ``settings.json`` in a run folder.
        custom_clips: leave out which of the run's clips are scored and how they are found, since
            the user gives others.
        stored: content of the file in the current format; by default it is read.

    Returns:
        The configuration; None if the file is something else.
    """
    stored = stored or read_settings(path)
    if not {"content", "format_version", "data"} <= stored.keys():
        return None
    data = dict(stored["data"])
    height, width = data.pop("size")
    sources = [
        {"class_path": source.pop("source"), "init_args": source}
        for source in map(dict, data.pop("sources"))
    ]
    data |= {"height": height, "width": width, "source": sources}
    data = {"framing": "center", "colored_light": 0.0, "eval_frames": None} | data  # if not stored
    if custom_clips:
        for name in ("root", "source", "held_out", "score_held_out", "evaluation", "eval_clips"):
            del data[name]
    qconfig = {name: value for name, value in stored["qconfig"].items() if name != "bits"}
    settings = {**stored, "qconfig": qconfig, "data": data, "output": str(path.parent)}
    del settings["content"], settings["format_version"]
    settings.setdefault("block_global_batch_size", None)
    for name in settings.keys() & {"block_reconstruction", "gac"}:
        settings[name] = upgrade_phase(settings[name])
    for name in ("callbacks", "code", "code_origin"):
        settings.pop(name, None)  # only described; the run's folder says if they differ
    return settings


def names_sources(files: Iterable[dict[str, Any]]) -> bool:
    """Return whether the last of these files with ``data.source`` names sources in the data folder.

    ``Auto`` recognises them, and ``Builtin`` needs no folder.
    """
    source: Any = "Builtin"
    for file in files:
        data = file.get("data")
        source = data.get("source", source) if isinstance(data, dict) else source
    name = source.get("class_path") if isinstance(source, dict) else source
    return not (isinstance(name, str) and name.rpartition(".")[2] in ("Auto", "Builtin"))
