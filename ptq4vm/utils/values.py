"""Conversion of settings from NumPy, Hydra and similar libraries to Python's own types."""

from collections.abc import Mapping, Sequence
from dataclasses import fields
from typing import Any


def to_builtin(value: Any) -> Any:
    """Return NumPy's numbers as Python's, and mappings and sequences as dictionaries and lists.

    Search libraries pass such values, and neither JSON nor a checkpoint can store them. All other
    values stay as they are.
    """
    if hasattr(value, "tolist"):  # also an array or a tensor
        return value.tolist()
    if isinstance(value, Mapping):
        return {to_builtin(key): to_builtin(item) for key, item in value.items()}
    if type(value) is tuple:
        return tuple(map(to_builtin, value))
    if isinstance(value, Sequence) and not isinstance(value, str | bytes | tuple):
        return [to_builtin(item) for item in value]
    return value


def use_builtin_fields_(settings: Any) -> None:
    """Apply :func:`to_builtin` to the fields of a dataclass, also of a frozen one."""
    for field in fields(settings):
        object.__setattr__(settings, field.name, to_builtin(getattr(settings, field.name)))
