"""Conversion between datamodule arguments and JSON-serializable hyperparameters."""

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from ptq4vm import data
from ptq4vm.data.sources.base import DataSettings, SourceSettings
from ptq4vm.errors import PTQ4VMError
from ptq4vm.migrations.configs import upgrade_data, with_public_paths
from ptq4vm.settings.choices import find_imported
from ptq4vm.utils.annotations import user_signature
from ptq4vm.utils.torch_files import load_plain


def plain_arguments(arguments: Mapping[str, Any], settings: DataSettings) -> dict[str, Any]:
    """Return the arguments of the datamodule, with its sources as class paths.

    Args:
        arguments: Local variables at the start of the constructor.
        settings: Settings built from these arguments.
    """
    values = {name: value for name, value in arguments.items() if name not in ("self", "__class__")}
    if values["root"] is not None:
        values["root"] = settings.root.resolve()
    sources = [_describe(source) for source in settings.sources]
    values["source"] = sources if len(sources) > 1 else sources[0]
    return json.loads(json.dumps(values, default=str))  # type: ignore[no-any-return]


def _describe(source: SourceSettings) -> dict[str, Any]:
    kind = type(source)
    names = user_signature(kind).parameters
    arguments = {name: value for name, value in vars(source).items() if name in names}
    is_public = kind.__module__.startswith("ptq4vm.") and kind.__name__ in data.__all__
    module = data.__name__ if is_public else kind.__module__
    return {"class_path": f"{module}.{kind.__qualname__}", "init_args": arguments}


def stored_arguments(checkpoint: Any) -> dict[str, Any]:
    """Return the upgraded arguments of the datamodule in a checkpoint, if that is a local file."""
    with suppress(KeyError, TypeError, PTQ4VMError):  # Lightning reads it next, and reports errors
        content = load_plain(Path(checkpoint), "a checkpoint", "")
        return upgrade_data(content["datamodule_hyper_parameters"])
    return {}


def open_sources(source: Any) -> Any:
    """Instantiate sources from a checkpoint's ``class_path`` dicts. Other values pass through.

    Raises:
        PTQ4VMError: The class of a source isn't imported.
    """
    if isinstance(source, list):
        return [open_sources(entry) for entry in source]
    if not isinstance(source, Mapping) or "class_path" not in source:
        return source
    found = find_imported(with_public_paths(source), SourceSettings)
    if found is None:
        raise PTQ4VMError(f"The source {source['class_path']} is unknown. Import its class first.")
    kind, arguments = found
    return kind(**arguments)
