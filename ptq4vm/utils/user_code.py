"""Digests of custom classes, which tell whether a stored result came from the same code.

A digest has the form ``KIND:CODE:VARIABLES``. ``CODE`` hashes the file of the class and the user's
files that it imports. ``VARIABLES`` hashes the plain values that this code mentions, since a script
may set them from its arguments. A result is reused only if the digests are equal. A class that its
files don't describe, as in a notebook cell, gets a digest that never recurs.
"""

import ast
import re
import sys
import time
from argparse import Namespace
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from enum import Enum
from functools import cache
from importlib.util import find_spec, resolve_name
from numbers import Number
from pathlib import Path, PurePath
from types import FunctionType, NoneType, SimpleNamespace
from uuid import uuid4

from ptq4vm.utils.digests import digest_file, short_hash

_LIBRARIES = ("ptq4vm", "torch", "lightning")
"""These are never custom code, even if they are installed from a clone."""
_PLAIN = (NoneType, Number, str, tuple, list, dict, PurePath, Enum, Namespace, SimpleNamespace)


class _ImportTimes:
    """Notes when Python reads each module, since a file that is edited later isn't what runs."""

    def __init__(self) -> None:
        self._start = time.time()
        self._times: dict[str, float] = {}

    def find_spec(self, name: str, *_: object) -> None:
        """Note the time, and leave the import to Python's own finders."""
        self._times[name] = time.time()

    def earliest(self, modules: Iterable[str]) -> float:
        """Return when the first of these modules was read."""
        return min(self._times.get(name, self._start) for name in modules)


_IMPORTS = _ImportTimes()
sys.meta_path.insert(0, _IMPORTS)


def digest_classes(classes: Iterable[type]) -> dict[str, str]:
    """Return a digest for each custom class, by its name. Classes of ptq4vm are left out."""
    digests: dict[str, str] = {}
    for kind in filter(is_custom, dict.fromkeys(classes)):
        is_taken = kind.__name__ in digests
        digests[f"{kind.__module__}.{kind.__name__}" if is_taken else kind.__name__] = _digest(kind)
    return digests


def is_custom(kind: type) -> bool:
    """Return whether a class is defined outside of ptq4vm."""
    return _package(kind.__module__) != "ptq4vm"


def can_recur(digest: str) -> bool:
    """Return whether a later job can have this digest, and thus reuse what is stored under it."""
    return not digest.startswith("cell:")


def describe_edits(before: Mapping[str, str] | None, now: Mapping[str, str] | None) -> str:
    """Compare two results of :func:`digest_classes`. Return a clause, or "" if they are equal."""
    for name, digest in (now or {}).items():
        stored = (before or {}).get(name, "")
        if stored == digest:
            continue
        if not can_recur(digest):
            return f"{name} may have changed (it is from a cell, a function or an edited file)"
        is_same_code = stored.rpartition(":")[0] == digest.rpartition(":")[0]
        return f"the {'variables' if is_same_code else 'code'} of {name} changed"
    return ""


def _digest(kind: type) -> str:
    package = _package(kind.__module__)
    bases = [base for base in kind.__mro__ if _is_users(base.__module__, package)]
    members = [value for base in bases for value in vars(base).values()]
    parts = [*bases, *(value for value in members if isinstance(value, type | FunctionType))]
    modules = {part.__module__ for part in parts if _is_users(part.__module__, package)}
    files, names = _read_files(modules, package)

    # A class from a function, or from before a reload, isn't the one that its file defines.
    is_current = getattr(sys.modules.get(kind.__module__), kind.__name__, None) is kind
    if is_current and modules and modules <= files.keys():
        edited = max(max(file.stat().st_mtime, file.stat().st_ctime) for file in files.values())
        if edited <= _IMPORTS.earliest(files.keys() & sys.modules.keys()):
            code = short_hash({"files": sorted(map(digest_file, files.values()))})
            variables = short_hash({"variables": sorted(_variables(files, names))})
            return f"files:{code}:{variables}"
    return f"cell:{_identity(kind)}:{uuid4().hex}"


@cache
def _identity(kind: type) -> str:
    """Return a random text for a class object, so that `compare` can average its seeds."""
    return uuid4().hex


def _read_files(modules: set[str], package: str) -> tuple[dict[str, Path], set[str]]:
    """Follow imports through the user's files.

    Returns:
        The files by module name, and the names that their functions and classes mention.
    """
    files: dict[str, Path] = {}
    names: set[str] = set()
    waiting = list(modules)
    while waiting:
        module = waiting.pop()
        file = None if module in files or not _is_users(module, package) else _find_file(module)
        if file is None:
            continue
        files[module] = file
        parent = module if file.stem == "__init__" else module.rpartition(".")[0]
        waiting += [parent] if parent else []
        with suppress(SyntaxError, ValueError):  # a compiled or broken file is only hashed
            tree = ast.parse(file.read_bytes())
            waiting += _imported_modules(tree, parent)
            names.update(_mentioned_names(tree))
    return files, names


def _imported_modules(tree: ast.AST, parent: str) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            with suppress(ImportError):  # a relative import outside of a package
                module = resolve_name("." * node.level + (node.module or ""), parent)
                yield module
                yield from (f"{module}.{alias.name}" for alias in node.names)


def _mentioned_names(tree: ast.AST) -> Iterator[str]:
    for scope in ast.walk(tree):
        if isinstance(scope, ast.FunctionDef | ast.ClassDef | ast.Lambda):
            yield from (node.id for node in ast.walk(scope) if isinstance(node, ast.Name))
            yield from (node.attr for node in ast.walk(scope) if isinstance(node, ast.Attribute))


def _variables(modules: Iterable[str], names: set[str]) -> Iterator[str]:
    """Yield ``name=value`` for the plain variables of modules, and of their classes."""
    for module in sys.modules.keys() & modules:
        variables = list(vars(sys.modules[module]).items())
        for _, value in list(variables):
            if isinstance(value, type) and value.__module__ == module:
                variables += vars(value).items()
        for name, value in variables:
            if isinstance(value, set | frozenset):  # their order differs between processes
                value = sorted(map(repr, value))
            is_array = hasattr(type(value), "__array__")
            is_plain = isinstance(value, _PLAIN) or is_array or is_dataclass(value)
            if is_plain and name in names and not name.startswith("__"):
                yield re.sub(r" at 0x\w+", "", f"{name}={value!r}")


def _is_users(module: str, own_package: str) -> bool:
    """Return whether a module is in the class's own package, or in none that is installed."""
    package = _package(module)
    if package in _LIBRARIES or package in sys.stdlib_module_names - {own_package}:
        return False
    file = _find_file(package) or _find_file(module)  # a namespace package has no file
    is_installed = file is not None and {"site-packages", "dist-packages"} & set(file.parts)
    return package == own_package or not is_installed


def _find_file(module: str) -> Path | None:
    """Return the file of a module without importing it; None for the cells of a notebook."""
    package, *below = module.split(".")
    candidates = []
    if module in sys.modules:
        candidates = [getattr(sys.modules[module], "__file__", None)]
    elif not below:
        candidates = [getattr(find_spec(package), "origin", None)]
    else:
        parent = sys.modules.get(package)
        spec = find_spec(package) if parent is None else getattr(parent, "__spec__", None)
        for folder in getattr(spec, "submodule_search_locations", None) or ():
            candidates += [f"{Path(folder, *below)}.py", Path(folder, *below, "__init__.py")]
    return next((Path(file) for file in candidates if file and Path(file).is_file()), None)


def _package(module: str) -> str:
    return module.partition(".")[0]
