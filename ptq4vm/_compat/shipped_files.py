"""Values that shipped files have stopped stating, with which a stopped fit may have begun."""

from collections.abc import Mapping, Sequence
from typing import Any

from ptq4vm.recipes import recipes_folder

_FORMER: dict[str, dict[str, Any]] = {
    "fit/biq.yaml": {  # in version 0.7
        "retrain_rounding_lr": None,
        "retrain_scale_lr": None,
        "retrain_affine_lr": None,
    },
    "published/gac.yaml": {"flow": "dis", "flow_weights": None},  # in version 0.8
}


def formerly_overridden(sources: Sequence[Any], stored: Mapping[str, Any]) -> set[str]:
    """Return the paths of the settings that a shipped file overrode when a stopped fit began.

    The user's values never counted in that fit, so they must not keep it from resuming.

    Args:
        sources: the files and options of the command, in order.
        stored: the model's settings in the stopped fit.
    """
    files = {(recipes_folder().parent / name).resolve(): values for name, values in _FORMER.items()}
    paths: set[str] = set()
    for source in sources:
        paths -= source.paths.keys()
        former = files.get(source.file and source.file.resolve(), {})
        paths |= {f"model.{name}" for name, value in former.items() if stored.get(name) == value}
    return paths
