"""Import of earlier modules and names: nothing is imported before it is asked for."""

import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from types import ModuleType
from typing import Any

import ptq4vm._compat.arguments  # noqa: F401  (says what is accepted)
from ptq4vm._compat.changes import CHANGES, accept_earlier
from ptq4vm._compat.names import (
    MOVED,
    NAMES,
    RELOCATED,
    current_place,
    import_current,
    public_names,
)
from ptq4vm._compat.warning import warn

_NEW_PACKAGES = {old for old, new in RELOCATED.items() if new.startswith(f"{old}.")}
"""Modules that became packages, such as ``ptq4vm.phases.gac``."""
_PARENTS = {old.rpartition(".")[0] for old in RELOCATED}
"""Packages whose attributes include relocated modules."""


def install() -> None:
    """Let this package's modules answer for their earlier names."""
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())
        for name in sys.modules.keys() & {*NAMES, *_PARENTS}:  # imported before the finder
            _complete(sys.modules[name])


class _Finder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname in RELOCATED and fullname not in _NEW_PACKAGES:
            return ModuleSpec(fullname, _Relocated())
        if not any(fullname in table for table in (NAMES, MOVED, CHANGES, _NEW_PACKAGES, _PARENTS)):
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is None or spec.loader is None:
            return ModuleSpec(fullname, _Gone(), is_package=True)
        run = spec.loader.exec_module

        def exec_module(module: ModuleType) -> None:
            run(module)
            _complete(module)

        spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec


class _Relocated(Loader):
    """Imports the current module under its old path, so that patching either one changes both."""

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(RELOCATED[module.__name__])


class _Gone(Loader):
    """Makes a module that has only earlier names."""

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _Module(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        places = [import_module(place) for place in MOVED.get(module.__name__, ())]
        moved = [name for place in places for name in public_names(place)]
        module.__all__ = [*NAMES.get(module.__name__, ()), *moved]  # type: ignore[attr-defined]
        _complete(module)


class _Module(ModuleType):
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call `ptq4vm.export`, which was a module, as the function that it is today."""
        return import_current("deploy").export(*args, **kwargs)


def _complete(module: ModuleType) -> None:
    name = module.__name__
    if name in _NEW_PACKAGES:
        module.__getattr__ = partial(_find_in_submodule, name)  # type: ignore[method-assign]
    elif name in NAMES or name in MOVED or name in _PARENTS:
        get_attribute = vars(module).get("__getattr__")  # of a package that imports lazily
        module.__getattr__ = partial(_find, name, get_attribute)  # type: ignore[method-assign]
    if name in CHANGES:
        accept_earlier(module)


def _find_in_submodule(package: str, name: str) -> Any:
    """Look a name up in the module that a package has replaced."""
    if name == "__all__":
        return public_names(import_module(RELOCATED[package]))
    # `from package import submodule` tries the attribute first, and must import nothing else.
    if name.startswith("__") or find_spec(f"{package}.{name}") is not None:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return getattr(import_module(RELOCATED[package]), name)


def _find(module: str, get_attribute: Callable[[str], Any] | None, name: str) -> Any:
    if f"{module}.{name}" in RELOCATED:
        return import_module(f"{module}.{name}")
    place, today = (module, name) if name.startswith("__") else current_place(module, name)
    if (place, today) == (module, name):
        if get_attribute is not None:
            return get_attribute(name)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    value = getattr(import_module(place), today)
    advice = f"{place}.{today}"
    if place.startswith("ptq4vm._compat.") and place != module and callable(value):
        summary = str(value.__doc__).splitlines()[0]
        advice = summary.removeprefix("Deprecated: use ").removesuffix(".")
    warn(f"{module}.{name}", advice)
    return value
