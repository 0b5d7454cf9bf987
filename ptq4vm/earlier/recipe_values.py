"""Values that the recipes had in version 0.1, so that its runs resume with the same command."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

_CHANGED: dict[str, tuple[Any, Any]] = {
    "rows.ofa.title": ("BIQ + GAC + OFA", "BIQ + GAC"),
    "gac.flow_weight": (0.05, 0.0),
    # Of the recipe w4a4:
    "block_steps": (100, 300),
    "block_reconstruction.drop_prob": (0.5, 0.0),
    "block_reconstruction.scale_lr": (1e-3, 1e-2),
    "block_reconstruction.affine_lr": (1e-3, 5e-3),
    "gac_epochs": (5, 3),
    "gac.lr": (2e-3, 1e-3),
    "gac.feature_weight": (1.0, 10.0),
    "data.num_sequences": (192, 384),
}
"""The earlier and the present value, by the path of the setting."""


def earlier_values(
    record: Mapping[str, Any], stored: Mapping[str, Any], today: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the values, by path, in which a run of version 0.1 differs only by its recipe's age.

    Args:
        record: the run's ``run.json``.
        stored: its ``settings.json``.
        today: the settings that the command gives, in the same form.
    """
    first, *_ = record.get("starts") or [{}]
    if not first.get("versions", {}).get("ptq4vm", "").startswith("0.1."):
        return {}
    return {
        path: earlier
        for path, (earlier, present) in _CHANGED.items()
        if (_value_at(stored, path), _value_at(today, path)) == (earlier, present)
    }


def _value_at(settings: Any, path: str) -> Any:
    for key in path.split("."):
        settings = (settings or {}).get(key)
    return settings


def with_value(settings: Any, path: str, value: Any) -> Any:
    """Return a copy of nested dataclasses and dictionaries with another value at a path."""
    key, _, rest = path.partition(".")
    if isinstance(settings, Mapping):
        return {**settings, key: with_value(settings[key], rest, value) if rest else value}
    inner = with_value(getattr(settings, key), rest, value) if rest else value
    return replace(settings, **{key: inner})
