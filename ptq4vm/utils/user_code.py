"""Digests of custom classes, which tell whether a stored result came from the same code.

A digest covers the bytecode of a class, and the custom functions, classes and variables that it
uses. It describes the loaded code, so it works in a notebook, and ignores comments and unrelated
code in the same file. Its form is ``PYTHON:CODE:VALUES``.
"""

import dis
import hashlib
import sys
from argparse import Namespace
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import cached_property, partial
from pathlib import Path, PurePath
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any

import numpy as np
import torch

from ptq4vm.utils.digests import digest_file

_LIBRARIES = ("ptq4vm", "torch", "lightning")
"""These are never custom code, even if they are installed from a clone."""
_SCALARS = (type(None), bool, int, float, complex, str, bytes, range, Enum, np.generic)
_STORES = {"STORE_GLOBAL", "STORE_ATTR", "STORE_SUBSCR", "STORE_SLICE", "DELETE_SUBSCR"}
_MUTATORS = {".append", ".extend", ".insert", ".add", ".update", ".setdefault", ".pop", ".clear"}
_SAMPLED_VALUES = 2**16
"""Larger arrays are sampled, since a variable may hold a whole dataset."""


def digest_classes(classes: Iterable[type]) -> dict[str, str]:
    """Return a digest for each custom class, by its name. Classes of ptq4vm are left out."""
    return {name: UsedCode(kind).digest() for name, kind in _custom_classes(classes).items()}


def digest_files(classes: Iterable[type]) -> tuple[dict[str, str], list[str]]:
    """Hash the files of each custom class and of the custom code that it uses.

    That notices edits which :func:`digest_classes` misses, such as in an ``nn.Softshrink(0.1)``.

    Returns:
        The hashes by class name, and the names of the classes that have no file, as in a cell.
    """
    digests, cells = {}, []
    for name, kind in _custom_classes(classes).items():
        files = filter(None, map(file_of, UsedCode(kind).modules))
        digests[name] = _hash(sorted(file.read_bytes() for file in files))
        if file_of(kind.__module__) is None:
            cells.append(name)
    return digests, cells


def edited_modules(record: Mapping[str, Any]) -> list[str]:
    """Return the user's imported modules whose files have changed since a fit with custom code.

    Args:
        record: content of the fit's ``run.json``.
    """
    if not record.get("settings", {}).get("fit", {}).get("code") or not record.get("starts"):
        return []
    edited = []
    for name, digest in record["starts"][-1].get("own_modules", {}).items():
        file = file_of(name)
        if file is not None and digest_file(file) != digest:
            edited.append(name)
    return edited


def file_of(module: str) -> Path | None:
    """Return the file of an imported module; None for the cells of a notebook."""
    name = getattr(sys.modules.get(module), "__file__", None)
    return Path(name) if name is not None and Path(name).is_file() else None


def _custom_classes(classes: Iterable[type]) -> dict[str, type]:
    named: dict[str, type] = {}
    for kind in dict.fromkeys(classes):
        if _package(kind.__module__) != "ptq4vm":
            is_taken = kind.__name__ in named
            named[f"{kind.__module__}.{kind.__name__}" if is_taken else kind.__name__] = kind
    return named


def describe_edits(before: object, now: Mapping[str, str]) -> str:
    """Return what has changed, such as ``the code of Mine``; see :func:`edited_classes`."""
    if edited := edited_classes(before, now, with_values=False):
        return f"the code of {', '.join(edited)}"
    if edited := edited_classes(before, now):
        return f"the variables of {', '.join(edited)}"
    return ""


def edited_classes(
    before: object, now: Mapping[str, str], *, with_values: bool = True
) -> list[str]:
    """Return the names of the classes that are known to have changed.

    A class can't be compared if it lacks a digest, or has the bytecode of another Python version.

    Args:
        before: stored result of :func:`digest_classes`; None if there is none.
        now: current result.
        with_values: also compare the variables, class attributes and default arguments.
    """
    if not isinstance(before, Mapping):
        return []
    edited = []
    for name in sorted(before.keys() & now.keys()):
        python, code, _ = now[name].split(":")
        expected = now[name] if with_values else f"{python}:{code}:"
        stored = str(before[name])
        if stored.startswith(f"{python}:") and not stored.startswith(expected):
            edited.append(name)
    return edited


class UsedCode:
    """The custom code and the values that a class uses. Installed libraries count by name only."""

    def __init__(self, kind: type) -> None:
        self._package = _package(kind.__module__)
        self.modules: set[str] = set()
        """Names of the modules that define the code."""
        self._names: set[str] = set()
        """Names that the code mentions. Attributes begin with a dot."""
        self._state: set[str] = set()
        """Names of what the code itself changes, such as a counter. Their values don't count."""
        # Both sets decide what is visited, so repeat until they are complete.
        known = -1
        while known != len(self._names) + len(self._state):
            known = len(self._names) + len(self._state)
            self._code: list[object] = []
            self._values: list[object] = []
            self._seen: dict[int, object] = {}
            self._visit(kind)

    def digest(self) -> str:
        """Return the digest, which is the same in every process."""
        return f"{sys.implementation.cache_tag}:{_hash(self._code)}:{_hash(self._values)}"

    def _is_custom(self, module: str) -> bool:
        package = _package(module)
        if package == self._package:
            return True
        if package in _LIBRARIES or package in sys.stdlib_module_names:
            return False
        for name in (package, module):  # a namespace package has no file
            if file := getattr(sys.modules.get(name), "__file__", None):
                return {"site-packages", "dist-packages"}.isdisjoint(PurePath(file).parts)
        return True

    def _visit(self, value: Any) -> None:
        if isinstance(value, _SCALARS):
            self._values.append(value)
            return
        if not isinstance(value, tuple):  # Python may or may not share equal tuples
            if id(value) in self._seen:
                return
            self._seen[id(value)] = value

        if isinstance(value, type):
            self._visit_class(value)
        elif isinstance(value, FunctionType):
            self._visit_function(value)
        elif isinstance(value, BuiltinFunctionType):
            self._values.append(value.__name__)
        elif _is_dense_array(value):
            flat = value.reshape(-1)
            self._values.append(_hash(flat[:: len(flat) // _SAMPLED_VALUES + 1].tolist()))
        elif (contents := _contents(value)) is not None:
            self._values.append(len(contents))
            for item in contents:
                self._visit(item)
        else:
            self._visit_object(value)

    def _visit_class(self, kind: type) -> None:
        if not self._is_custom(kind.__module__):
            self._values.append(kind.__name__)
            return
        self.modules.add(kind.__module__)
        for name, value in sorted(vars(kind).items()):
            if callable(value) or not name.startswith("__"):
                self._visit_variable(f".{name}", value)
        self._visit(kind.__bases__)

    def _visit_function(self, function: FunctionType) -> None:
        module = function.__globals__.get("__name__", "")  # a decorator copies __module__
        if not self._is_custom(module):
            self._visit(getattr(function, "__wrapped__", function.__name__))
            return
        self.modules.add(module)
        self._code.append(function.__name__)
        variables = {}
        for code in _with_nested(function.__code__):
            self._state |= _changed_names(code)
            for step in dis.get_instructions(code):
                self._code.append((step.opname, _argument(step, code)))
                self._names.add(_name(step))
                if step.opname == "LOAD_GLOBAL" and not step.argval.startswith("__"):
                    variables[step.argval] = function.__globals__.get(step.argval)
        cells = function.__closure__ or ()
        for name, cell in zip(function.__code__.co_freevars, cells, strict=True):
            with suppress(ValueError):  # the variable isn't assigned yet
                variables[name] = cell.cell_contents
        for name, value in variables.items():
            self._visit_variable(name, value)
        self._visit((function.__defaults__, function.__kwdefaults__))

    def _visit_object(self, value: object) -> None:
        """Visit the attributes that the code mentions, of a custom module or object."""
        attributes = getattr(value, "__dict__", {})
        self._visit((type(value), attributes.get("__wrapped__")))
        module = value.__name__ if isinstance(value, ModuleType) else type(value).__module__
        if self._is_custom(module):
            self.modules.add(module)
        elif not isinstance(value, Namespace | SimpleNamespace):
            return
        for name, attribute in sorted(attributes.items()):
            if f".{name}" in self._names and not name.startswith("__"):
                self._visit_variable(f".{name}", attribute)

    def _visit_variable(self, name: str, value: object) -> None:
        if name not in self._state or isinstance(value, type | FunctionType | ModuleType):
            self._values.append(name)
            self._visit(value)


def _is_dense_array(value: object) -> bool:
    if isinstance(value, torch.Tensor):
        return value.layout == torch.strided and not value.is_meta
    return isinstance(value, np.ndarray) and not value.dtype.hasobject


def _contents(value: object) -> list[Any] | None:
    """Return what a container or a wrapper of a function holds; None for other values."""
    if isinstance(value, dict):
        return list(value.items())
    if isinstance(value, list | tuple):
        return list(value)
    if isinstance(value, set | frozenset):
        return sorted(value, key=repr)
    if isinstance(value, partial):
        return [value.func, value.args, value.keywords]
    if isinstance(value, MethodType):
        return [value.__func__, value.__self__]
    if isinstance(value, staticmethod | classmethod):
        return [value.__func__]
    if isinstance(value, property):
        return [value.fget, value.fset]
    if isinstance(value, cached_property):
        return [value.func]
    return None


def _with_nested(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _with_nested(constant)


def _changed_names(code: CodeType) -> set[str]:
    """Return the names in targets such as ``calls += 1`` and ``errors[name].append(error)``."""
    # All instructions of such a target begin at the same line and column.
    names: dict[object, set[str]] = {}
    targets = []
    for step in dis.get_instructions(code):
        name = _name(step)
        start = step.positions and (step.positions.lineno, step.positions.col_offset)
        names.setdefault(start, set()).add(name)
        # Python 3.13 may load `self` together with the value, at the position of the value.
        is_attribute = step.opname == "STORE_ATTR" and names[start] <= {"", name}
        if is_attribute and code.co_name in ("__init__", "__post_init__"):
            continue  # self.name = ... sets the first value
        is_nonlocal = step.opname == "STORE_DEREF" and name in code.co_freevars
        if step.opname in _STORES or is_nonlocal or name in _MUTATORS:
            targets.append(start)
    return {name for start in targets for name in names[start]}


def _name(step: dis.Instruction) -> str:
    """Return the attribute or the non-local variable that an instruction mentions, if any."""
    if step.opname.endswith(("_ATTR", "_METHOD")):
        return f".{step.argval}"
    return str(step.argval) if step.opname.endswith(("_GLOBAL", "_DEREF")) else ""


def _argument(step: dis.Instruction, code: CodeType) -> object:
    # Python 3.11 doesn't look up the names of keyword arguments.
    value = code.co_consts[step.arg or 0] if step.opcode in dis.hasconst else step.argval
    if isinstance(value, frozenset):  # the order of strings differs between processes
        return sorted(map(repr, value))
    return None if isinstance(value, CodeType) else value


def _package(module: str) -> str:
    return module.partition(".")[0]


def _hash(values: list[Any]) -> str:
    return hashlib.sha256(ascii(values).encode()).hexdigest()[:12]
