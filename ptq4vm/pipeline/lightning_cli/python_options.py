"""Convert the options of `load_fit` to a command line, and to objects that it can't express."""

import os
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from inspect import isfunction
from typing import Any

from jsonargparse import Namespace
from torch import nn

from ptq4vm.data.sources.base import SourceSettings
from ptq4vm.errors import PTQ4VMError
from ptq4vm.models import float_network, weights_checksum
from ptq4vm.models.base import MattingModel
from ptq4vm.utils.values import to_builtin, with_class_paths
from ptq4vm.utils.yaml_files import as_yaml

_NETWORK_KEYS = ("network", "model.network", "model.weights")
_IN_MEMORY = "weights-in-memory-"
"""Prefix of ``weights`` in ``config.yaml``, so that the file can't run with the default weights."""


class PythonOptions:
    """Options by their dotted names, split into arguments for the parser and Python objects."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        self.argv: list[str] = []
        self._objects: dict[str, Any] = {}
        self._network: MattingModel | None = None
        for key, value in options.items():
            self._add(key.removeprefix("--"), _to_setting(value))

    def _add(self, key: str, value: Any) -> None:
        name = key.replace(".init_args.", ".").removesuffix("+")
        if _is_plain(value):
            self.argv.append(f"--{key}={value if isinstance(value, str) else as_yaml(value)}")
        elif isinstance(value, nn.Module) and name in _NETWORK_KEYS:
            self._add_network(float_network(value))  # type: ignore[arg-type]
        elif isinstance(value, dict):
            if "class_path" in value:
                self._add(key, value.pop("class_path"))
            for inner_key, inner_value in value.items():
                self._add(f"{key}.{inner_key}", inner_value)
        elif isinstance(value, list) or key.endswith("+"):
            items = value if isinstance(value, list) else [value]
            self._add(key, [item for item in items if _is_plain(item)])
            self._objects.setdefault(name, []).extend(item for item in items if not _is_plain(item))
        elif "." in name:
            self._objects[name] = value
        else:
            raise PTQ4VMError(
                f"The option {key} can't be a {type(value).__name__} object. Give its settings, "
                "as in a configuration file."
            )

    def _add_network(self, network: MattingModel) -> None:
        self._network = network
        weights = f"{_IN_MEMORY}{weights_checksum(network)[:12]}"
        self.argv = [f"--network={network.name}", f"--model.weights={weights}", *self.argv]

    def has_objects(self, group: str) -> bool:
        """Return whether a setting of a group, such as ``data``, is an object."""
        return any(name.startswith(f"{group}.") for name in self._objects)

    def with_objects(self, settings: Namespace) -> Namespace:
        """Return a copy of a fit's parsed settings that includes the objects.

        Raises:
            PTQ4VMError: An object is given for an unknown option.
        """
        settings = settings.clone()
        if self._network is not None:
            model = settings.model.init_args
            if not str(model.weights).startswith(_IN_MEMORY):
                raise PTQ4VMError("A network object has its own weights. Leave model.weights out.")
            if "network" in model:
                model.network, model.weights = self._network, "official"
            else:  # GAC takes its float network as `weights`
                model.weights = self._network
        for name, value in self._objects.items():
            group, key = _find_setting(settings, name)
            if isinstance(value, list) and isinstance(group[key], list):
                value = [*group[key], *value]
            group[key] = value
        return settings


def _find_setting(settings: Namespace, name: str) -> tuple[Namespace, str]:
    """Return the group that holds a setting, and its key there."""
    found: Any = settings
    for key in name.split("."):
        group = found.get("init_args", found) if isinstance(found, Namespace) else Namespace()
        if key not in group:
            raise PTQ4VMError(f"The option {name} doesn't exist, or takes no object.")
        found = group[key]
    return group, key


def _to_setting(value: Any) -> Any:
    """Write paths, classes, functions and our dataclasses as a configuration file would."""
    value = to_builtin(value)
    if isinstance(value, dict):
        return {key: _to_setting(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_to_setting(item) for item in value]
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, type):
        return with_class_paths(value)
    if isfunction(value) and value.__qualname__.isidentifier():
        return f"{value.__module__}.{value.__qualname__}"
    if is_dataclass(value) and type(value).__module__.startswith("ptq4vm."):
        arguments = {field.name: getattr(value, field.name) for field in fields(value)}
        if isinstance(value, SourceSettings):
            return _to_setting({"class_path": type(value), "init_args": arguments})
        return _to_setting(arguments)
    return value


def _is_plain(value: Any) -> bool:
    """Return whether JSON can express a value."""
    if isinstance(value, dict):
        return all(map(_is_plain, value.values()))
    if isinstance(value, list):
        return all(map(_is_plain, value))
    return value is None or isinstance(value, str | int | float)
