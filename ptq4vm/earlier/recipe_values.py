"""Values that the recipes had in earlier versions, so that the same command resumes their runs."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

_METHODS_CHANGED_IN_0_4: list[tuple[str, tuple[Any, Any]]] = [
    ("block_reconstruction.rounding", ("codes", "solved")),
    ("block_reconstruction.affine_lr", (1e-3, 0.0)),
    # Of the recipe w4a4, and of those that build on it:
    ("block_reconstruction.drop_prob", (0.5, 0.0)),
    ("block_reconstruction.scale_lr", (1e-3, 1e-2)),
    ("block_reconstruction.affine_lr", (1e-3, 5e-3)),
    ("block_reconstruction.retrain_factor", (None, 40)),
    ("gac.fixed_blocks", (None, "auto")),
    ("gac.vary", (None, "auto")),
    ("gac.lr", (2e-3, 1e-3)),
    ("gac.average", (0.98, 0.9)),
    ("gac.weight_lr", (1e-3, 0.0)),
    ("gac.weight_lr", (5e-4, 0.0)),
    ("gac.scale_bias", (False, True)),
    ("gac.max_grad_norm", (1.0, 0.01)),
    ("gac.feature_weight", (10.0, 1.0)),
]
_CHANGED_IN_0_4: list[tuple[str, tuple[Any, Any]]] = [
    *_METHODS_CHANGED_IN_0_4,
    ("block_steps", (300, 8)),
    ("data.num_sequences", (192, 48)),
    ("data.seq_length", (3, 2)),
    ("data.settle", (12, 3)),
    ("data.colored_light", (None, 0.3)),
    ("data.eval_frames", (None, 8)),
    ("data.eval_frames", (60, 8)),  # as Auto has completed it
    ("data.eval_frames", (12, 6)),  # of the recipe quick
    ("block_steps", (60, 8)),  # of the recipe fast
    # Of the recipe w4a4:
    ("block_steps", (300, 100)),
    ("gac_epochs", (3, 1)),
    ("gac_epochs", (3, 2)),  # of the recipe w6a6
    ("data.num_sequences", (384, 96)),
    ("data.num_sequences", (192, 96)),
    ("data.height", (144, 288)),
    ("data.width", (256, 384)),
    ("data.enlarge", (2, 1.5)),
    ("data.colored_light", (None, 0.1)),
    # Of the recipe demo:
    ("block_steps", (20, 8)),
    ("data.num_sequences", (8, 16)),
    ("data.seq_length", (4, 2)),
]
_FAST_CHANGED_IN_0_3: dict[str, tuple[Any, Any]] = {
    "slim_steps": (1500, 1000),
    "slim_batch_size": (4, 8),
    "slim.crop": (96, 32),
    "slim.lead_in": (16, 12),
    "data.eval_frames": (12, 8),
}
"""The earlier and the present value, by the path of the setting."""
SLIM_FIT_CHANGED_IN_0_3 = {
    "crop": "model.init_args.crop",
    "lead_in": "model.init_args.lead_in",
    "data.batch_size": "data.batch_size",
    "max_epochs": "trainer.max_epochs",
}
"""Options of ``fit/slim.yaml``, by their names in the contract of a fit."""
_CHANGED_IN_0_2: dict[str, tuple[Any, Any]] = {
    "rows.ofa.title": ("BIQ + GAC + OFA", "BIQ + GAC"),
    "gac.flow_weight": (0.05, 0.0),
    "gac_epochs": (5, 1),  # of the recipe w4a4
}


def earlier_values(
    record: Mapping[str, Any],
    stored: Mapping[str, Any],
    today: Mapping[str, Any],
    stated: Collection[str],
) -> dict[str, Any]:
    """Return the values, by path, in which a run differs only by the age of its recipe.

    Args:
        record: the run's ``run.json``.
        stored: its ``settings.json``.
        today: the settings that the command gives, in the same form.
        stated: paths of the settings, or of their groups, that the user has given. They stay.
    """
    first, *_ = record.get("starts") or [{}]
    version = first.get("versions", {}).get("ptq4vm", "0.0.")
    changes = [*_CHANGED_IN_0_2.items()] if version.startswith("0.1.") else []
    if version.startswith(("0.0.", "0.1.", "0.2.")) and "slim" in stored:
        changes += _FAST_CHANGED_IN_0_3.items()
    if version.startswith(("0.0.", "0.1.", "0.2.", "0.3.")):
        changes += _CHANGED_IN_0_4
    size = dict(zip(("height", "width"), stored["data"].get("size") or (), strict=False))
    stored = {**stored, "data": stored["data"] | size}
    values = {}
    for path, (earlier, present) in changes:
        is_stated = any(f"{path}.".startswith(f"{name}.") for name in stated)
        is_changed = (_value_at(stored, path), _value_at(today, path)) == (earlier, present)
        if is_changed and not is_stated:
            values[path] = 0.0 if path == "data.colored_light" else earlier  # 0 isn't stored
    return values


def earlier_arguments(
    phase: str, contract: Mapping[str, Any], today: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the arguments in which a fit's contract differs only by the age of its recipe."""
    arguments = {}
    for path, (earlier, present) in _METHODS_CHANGED_IN_0_4:
        group, name = path.split(".")
        # A recipe leaves out the arguments that have their usual values.
        if (group, contract.get(name), today.get(name, present)) == (phase, earlier, present):
            arguments[name] = earlier
    return arguments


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
