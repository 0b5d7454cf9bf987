"""Digests of custom classes, which tell whether a stored result came from the same code.

A digest has the form ``KIND:HASH``. That of a class in a module hashes the files of the class and
of its custom bases, but not the files that these import. A class without such a file, as in a
notebook, has a digest of its compiled methods and its constants.
"""

import os
import sys
import sysconfig
import time
from collections.abc import Iterable, Iterator, Mapping
from enum import Enum
from functools import cached_property
from inspect import unwrap
from itertools import product
from pathlib import Path, PurePath
from types import CodeType, FunctionType

from ptq4vm.utils.digests import digest_file, short_hash

_LIBRARIES = ("ptq4vm", "torch", "lightning", "builtins", "abc", "typing")
"""These are never custom code, even if they are installed from a clone."""
_SCRIPT = ("__main__", "__mp_main__")
"""Names of the running script, in its own process and in one that it has spawned."""
_BOOKKEEPING = (
    "__module__",
    "__doc__",
    "__firstlineno__",
    "__annotations_cache__",
    "__slotnames__",
)
"""Attributes that Python gives a class, some of them later, and that change no result."""


class _ImportClock:
    """Notes when each module is imported. It finds no modules itself.

    Python doesn't record this time, and a notebook may write a file long after it has started.
    """

    def __init__(self) -> None:
        self._started = time.time()
        self._times: dict[str, float] = {}

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        """Note the time, and leave the import to the next finder."""
        if name not in sys.modules:  # after a reload, objects may still have the old classes
            self._times[name] = time.time()

    def time_of(self, name: str) -> float:
        """Return when a module was imported, or when the clock started if it missed that."""
        return self._times.get(name, self._started)


_IMPORTS = _ImportClock()
sys.meta_path.insert(0, _IMPORTS)


def digest_classes(classes: Iterable[type]) -> dict[str, str]:
    """Return a digest for each custom class, by its name. Classes of ptq4vm are left out."""
    digests: dict[str, str] = {}
    for kind in filter(is_custom, dict.fromkeys(classes)):
        is_taken = kind.__name__ in digests
        digests[f"{kind.__module__}.{kind.__name__}" if is_taken else kind.__name__] = _digest(kind)
    return digests


def custom_modules() -> dict[str, Path]:
    """Return the files of all imported modules that belong to no installed package.

    These are the user's: classes that a configuration names, and a script that calls ptq4vm.
    """
    folders = [Path(__file__).parents[1], *map(Path, sysconfig.get_paths().values())]
    installed = tuple(os.path.normcase(folder) + os.sep for folder in folders)
    files = {}
    for name, module in sorted(sys.modules.items()):
        file = str(getattr(module, "__file__", None))
        # As text, since paths take a tenth of a second for these thousands of modules.
        if os.path.normcase(file).startswith(installed) or name == "__mp_main__":
            continue
        path = Path(file)
        if path.suffix == ".py" and "site-packages" not in path.parts and path.is_file():
            files[name] = path
    return files


def digest_modules(also: Iterable[str] = ()) -> dict[str, str]:
    """Return the digests of :func:`custom_modules`, and of these modules without importing them."""
    files = custom_modules()
    for name in set(also) - files.keys():
        stem = name.replace(".", "/")
        for folder, ending in product(sys.path, (".py", "/__init__.py")):
            if (path := Path(folder, stem + ending)).is_file():
                files.setdefault(name, path)
    return {name: digest_file(path) for name, path in files.items()}


def is_edited(module: str, file: Path) -> bool:
    """Return whether the file of a module may differ from what this process has imported."""
    status = file.stat()
    return max(status.st_mtime, status.st_ctime) > _IMPORTS.time_of(module)


def is_custom(kind: type) -> bool:
    """Return whether a class is defined outside of ptq4vm and the libraries that it extends."""
    return kind.__module__.partition(".")[0] not in _LIBRARIES


def is_of_module(digest: str) -> bool:
    """Return whether a digest covers all of a class. Scripts and cells also read variables."""
    return digest.startswith("module:")


def list_edited(before: Mapping[str, str], now: Mapping[str, str]) -> tuple[list[str], list[str]]:
    """Compare two results of :func:`digest_classes`.

    Returns:
        The classes that have changed, and those whose digests can't be compared.
    """
    edited, unknown = [], []
    for name, digest in now.items():
        stored = before.get(name, "")
        if stored.partition(":")[0] != digest.partition(":")[0]:
            unknown.append(name)
        elif stored != digest:
            edited.append(name)
    return edited, unknown


def _digest(kind: type) -> str:
    bases = list(filter(is_custom, kind.__mro__))
    files = [_unchanged_file(base) for base in bases]
    if None in files:
        members = [
            [name, *_describe_member(member)]
            for base in bases
            for name, member in vars(base).items()
            if name not in _BOOKKEEPING
        ]
        python = sys.implementation.cache_tag  # each one compiles the same method differently
        return f"members-{python}:{short_hash({'code': sorted(members)})}"
    is_script = any(base.__module__ in _SCRIPT or "<locals>" in base.__qualname__ for base in bases)
    digests = sorted({digest_file(file) for file in files if file is not None})
    return f"{'script' if is_script else 'module'}:{short_hash({'files': digests})}"


def _unchanged_file(kind: type) -> Path | None:
    """Return the file that defines a class; None for a notebook cell, or after an edit."""
    name = getattr(sys.modules.get(kind.__module__), "__file__", None)
    if name is None or not Path(name).is_file():
        return None
    return None if is_edited(kind.__module__, Path(name)) else Path(name)


def _describe_member(member: object) -> list[str]:
    """Return the compiled code and the defaults of a method, or a constant's value, as texts."""
    if isinstance(member, int | float | str | bytes | PurePath | Enum | None):
        return [repr(member)]
    if isinstance(member, set | frozenset):
        return sorted(str(_describe_member(part)) for part in member)
    if isinstance(member, dict):
        return _describe_member([*member.items()])
    if isinstance(member, list | tuple):
        return [str(_describe_member(part)) for part in member]
    if isinstance(member, property):
        return _describe_member([member.fget, member.fset])
    if isinstance(member, cached_property):
        return _describe_member(member.func)
    function = unwrap(member)  # type: ignore[arg-type]
    if not isinstance(function, FunctionType):
        return [member.__qualname__] if isinstance(member, type) else []
    defaults = _describe_member([function.__defaults__, function.__kwdefaults__])
    return [*_describe_code(function.__code__), *defaults]


def _describe_code(code: CodeType) -> Iterator[str]:
    yield from (code.co_code.hex(), *code.co_names)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _describe_code(constant)
        else:  # the order of a set differs between processes
            yield repr(sorted(map(repr, constant)) if isinstance(constant, frozenset) else constant)
