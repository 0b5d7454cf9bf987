"""The JSON format in which fits and runs store their settings."""

import json
from collections.abc import Mapping
from typing import Any

from ptq4vm.utils.values import to_builtin

FORMAT_VERSION = 2
"""Format of the settings."""


def as_json(value: Mapping[str, Any]) -> Any:
    """Return a value as it will be read back from a JSON file; of objects, the names of classes."""
    return json.loads(json.dumps(to_builtin(value), default=_as_text))


def _as_text(value: Any) -> str:
    if type(value).__repr__ is not object.__repr__:
        return str(value)
    return f"{type(value).__module__}.{type(value).__qualname__}"  # such as a logger
