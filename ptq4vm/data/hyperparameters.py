"""Conversion between datamodule arguments and JSON-serializable hyperparameters."""

import json
from collections.abc import Mapping
from inspect import signature
from typing import Any

from ptq4vm._compat.names import stored_path
from ptq4vm.data.sources.base import DataSettings, SourceSettings
from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.choices import find_imported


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
    names = signature(kind).parameters
    arguments = {name: value for name, value in vars(source).items() if name in names}
    return {"class_path": stored_path(kind), "init_args": arguments}


def open_sources(source: Any) -> Any:
    """Instantiate sources from a checkpoint's ``class_path`` dicts. Other values pass through.

    Raises:
        PTQ4VMError: The class of a source isn't imported.
    """
    if isinstance(source, list):
        return [open_sources(entry) for entry in source]
    if not isinstance(source, Mapping) or "class_path" not in source:
        return source
    found = find_imported(dict(source), SourceSettings)
    if found is None:
        raise PTQ4VMError(f"The source {source['class_path']} is unknown. Import its class first.")
    kind, arguments = found
    return kind(**arguments)
