"""Settings by earlier names, translated to today's."""

from collections.abc import Mapping
from typing import Any

from ptq4vm._compat.names import current_path, relocated_path
from ptq4vm._compat.warning import message

RENAMED = {"edge_bits": "first_last_bits", "float_modules": "ignored_modules"}
"""Settings of quantization."""
SOURCES = {
    "builtin": ("Builtin", ()),
    "videomatte": ("Composites", ("foregrounds", "backgrounds", "photographs")),
    "video": ("Videos", ("videos",)),
    "cutout": ("CutOuts", ("videos", "backgrounds", "photographs")),
    "evaluation": ("EvaluationTree", ("composites",)),
}
"""By the names that ``data.source`` took: today's class, and its settings that stood beside it."""
_AUTO = ("Auto", ("videos", "foregrounds", "backgrounds", "photographs"))
_OF_CLASSES: dict[str, tuple[str, ...]] = dict([*SOURCES.values(), _AUTO])
NOT_EQUALIZED = (
    "equalize does nothing: layers are not equalized any more. Leave it out; scale_inputs of block "
    "reconstruction evens out their inputs."
)
BESIDE_SOURCE = {name for names in _OF_CLASSES.values() for name in names}
"""Settings that stood below ``data``, and belong to a source today."""


def current_qconfig(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings of :class:`QConfig` by their present names, without ``equalize``."""
    import_current = {name: value for name, value in settings.items() if name != "equalize"}
    return import_current | {
        today: import_current.pop(name) for name, today in RENAMED.items() if name in import_current
    }


def source_settings(source: Any, beside: Mapping[str, Any]) -> Any:
    """Return ``data.source`` in today's form: a name, or a mapping with ``class_path``.

    Args:
        source: in either form; or a list of them.
        beside: settings that stood beside ``source``.
    """
    if isinstance(source, list):
        return [source_settings(item, beside) for item in source]
    settings = source if isinstance(source, Mapping) else {"class_path": source}
    name = settings.get("class_path")
    name, *_ = SOURCES.get(str(name), (name,))
    keys = _OF_CLASSES.get(str(name).rpartition(".")[2], ())
    init_args = dict(settings.get("init_args") or {})
    init_args |= {key: beside[key] for key in keys if key in beside}
    return {"class_path": name, "init_args": init_args} if init_args else name


def has_earlier_source(data: Any) -> bool:
    """Return whether settings of ``data`` name a source, or its settings, as they once did."""
    if not isinstance(data, Mapping):
        return False
    source = data.get("source")
    sources = source if isinstance(source, list) else [source]
    names = {str(item.get("class_path") if isinstance(item, Mapping) else item) for item in sources}
    return bool(BESIDE_SOURCE & data.keys() or names & SOURCES.keys())


def renamed(settings: Any, notes: dict[str, str]) -> Any:
    """Return settings with today's keys and class paths in place of earlier ones.

    Args:
        settings: as YAML gives them.
        notes: takes a line about each earlier name.
    """
    if isinstance(settings, list):
        return [renamed(item, notes) for item in settings]
    if isinstance(settings, str):
        today = current_path(settings)
        if today == relocated_path(settings):
            return settings
        notes[settings] = message(settings, today)
        return today
    if not isinstance(settings, Mapping):
        return settings
    if "equalize" in settings:
        notes["equalize"] = NOT_EQUALIZED
    notes |= {name: message(name, today) for name, today in RENAMED.items() if name in settings}
    return {key: renamed(value, notes) for key, value in current_qconfig(settings).items()}
