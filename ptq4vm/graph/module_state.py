"""Notices changes of what Python reads from modules, which a CUDA graph would keep as it was."""

from collections.abc import Collection, Iterable
from itertools import chain, compress, count
from operator import is_not
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor, nn

_HOOKS = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
_UNUSED = set(vars(nn.Module())) - {"_parameters", "_buffers", "_modules", *_HOOKS}
"""Containers of every module that no forward pass reads."""
_PLAIN = (bool, int, float, str, type(None))
_DEPTH = 3
"""Number of objects through which an attribute is followed. It may lead to a whole Trainer."""
_MOST_VALUES = 1024
"""Larger containers and arrays are data, and not settings."""


class ModuleState:
    """The attributes of modules and of their classes, and the addresses of their tensors.

    Lists, dictionaries and objects in attributes are followed. A comparison takes about a
    millisecond for RVM, since it reads live views of the containers and compares identities.

    Args:
        roots: the modules, whose children count too.
    """

    def __init__(self, roots: Iterable[nn.Module]) -> None:
        self.modules = list(nn.ModuleList(roots).modules())[1:]
        self.has_hooks = any(vars(module)[name] for module in self.modules for name in _HOOKS)
        self._views: list[Collection[Any]] = []
        self._names: list[str] = []
        """Name of each value in the views."""
        self._tensors: dict[Tensor, str] = {}
        self._arrays: list[tuple[Tensor | np.ndarray, str]] = []
        """Small arrays on the CPU. A kernel gets their values, and not their addresses."""
        self._seen: set[int] = set()
        for module in self.modules:
            self._add(module, "", _DEPTH)
        self._values = self._read_values()
        self._addresses = self._read_addresses()
        self._numbers = self._read_numbers()

    def find_change(self) -> str | None:
        """Return the name of an attribute that has changed, or None."""
        values = self._read_values()
        if len(values) != len(self._values):
            return "the number of attributes or hooks"
        for place in compress(count(), map(is_not, values, self._values)):  # noqa: B912
            if not _are_equal(values[place], self._values[place]):
                return self._names[place]
        moved = _first_changed(self._read_addresses(), self._addresses, self._tensors.values())
        names = (name for _, name in self._arrays)
        return moved or _first_changed(self._read_numbers(), self._numbers, names)

    def versions(self) -> list[int]:
        """Return how often each tensor has been changed in place."""
        return [0 if tensor.is_inference() else tensor._version for tensor in self._tensors]

    def find_write(self, versions: list[int]) -> str | None:
        """Return the name of a tensor that was changed in place since :meth:`versions`, or None."""
        return _first_changed(self.versions(), versions, self._tensors.values())

    def _read_values(self) -> list[Any]:
        return list(chain.from_iterable(self._views))

    def _read_addresses(self) -> list[tuple[int, bool]]:
        return [(tensor.data_ptr(), tensor.requires_grad) for tensor in self._tensors]

    def _read_numbers(self) -> list[str]:
        return [str(array.tolist()) for array, _ in self._arrays]  # as text, NaN equals itself

    def _add(self, value: Any, name: str, depth: int) -> None:
        if isinstance(value, _PLAIN) or id(value) in self._seen:
            return
        self._seen.add(id(value))
        if isinstance(value, Tensor) and not value.is_cpu:
            self._tensors[value] = name
        elif isinstance(value, Tensor | np.ndarray):
            if np.prod(value.shape) <= _MOST_VALUES:
                self._arrays.append((value, name))
        elif isinstance(value, nn.Module):
            self._add_module(value)
        elif isinstance(value, dict):
            self._add_values(value.values(), (f"{name}.{key}" for key in value), depth)
        elif isinstance(value, list | tuple | set):
            self._add_values(value, [name] * len(value), depth)
        elif depth > 0 and not isinstance(value, type | FunctionType | ModuleType):
            self._add(getattr(value, "__dict__", None), name, depth - 1)

    def _add_module(self, module: nn.Module) -> None:
        kind, attributes = type(module), vars(module)
        self._watch(attributes.values(), (f"{kind.__name__}.{key}" for key in attributes))
        for key, value in attributes.items():
            if key not in _UNUSED:
                self._add(value, f"{kind.__name__}.{key}", _DEPTH)
        for base in kind.__mro__[: kind.__mro__.index(nn.Module)]:
            if id(base) not in self._seen:
                self._seen.add(id(base))
                self._watch(vars(base).values(), (f"{base.__name__}.{key}" for key in vars(base)))

    def _add_values(self, values: Collection[Any], names: Iterable[str], depth: int) -> None:
        if len(values) <= _MOST_VALUES:
            names = list(names)
            self._watch(values, names)
            for value, name in zip(values, names, strict=True):
                self._add(value, name, depth)

    def _watch(self, values: Collection[Any], names: Iterable[str]) -> None:
        if not isinstance(values, tuple):
            self._views.append(values)
            self._names += names


def _are_equal(new: Any, old: Any) -> bool:
    """Return whether two objects are equal numbers or strings, or tuples of them."""
    if type(new) is not type(old):
        return False
    if isinstance(new, tuple):
        return len(new) == len(old) and all(map(_are_equal, new, old))  # noqa: B912
    return new is old or (isinstance(new, _PLAIN) and new == old)


def _first_changed(new: list[Any], old: list[Any], names: Iterable[str]) -> str | None:
    if new == old:
        return None
    return next(name for name, one, other in zip(names, new, old, strict=True) if one != other)
