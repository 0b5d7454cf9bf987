"""The JSON format in which fits and runs store their settings."""

import json
from collections.abc import Mapping
from typing import Any

from ptq4vm.utils.values import to_builtin

FORMAT_VERSION = 2
"""Version of the stored settings format."""


def as_json(value: Mapping[str, Any]) -> Any:
    """Round-trip a value through JSON. Objects without a custom repr become their class path."""
    return json.loads(json.dumps(to_builtin(value), default=_as_text))


def _as_text(value: Any) -> str:
    if type(value).__repr__ is not object.__repr__:
        return str(value)
    return f"{type(value).__module__}.{type(value).__qualname__}"  # e.g. for a logger
