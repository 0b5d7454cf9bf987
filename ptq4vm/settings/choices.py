"""Settings that accept either a built-in name or the path of a custom class."""

import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from importlib import import_module
from pkgutil import resolve_name
from traceback import extract_tb
from typing import Any

from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.annotations import user_signature

Choice = str | dict[str, Any]
"""Name of a built-in choice; or the path of a class, such as ``my_file.MyClass``, alone or as
``{class_path: my_file.MyClass, init_args: {...}}``."""
_CHOICES = ("rounding", "solver", "range_method")
"""Settings of a phase that take a :data:`Choice`."""


def require_choice(setting: str, choice: object, known: Collection[str]) -> None:
    """Check the syntax of a choice, without importing its class.

    Raises:
        PTQ4VMError: The choice is neither a known name nor a class path.
    """
    if choice in tuple(known):
        return
    path, _ = _path_and_arguments(choice)
    is_path = isinstance(path, str) and all(part.isidentifier() for part in path.split("."))
    if not (is_path and "." in path):
        names = f"{', '.join(known)} or " if known else ""
        raise PTQ4VMError(
            f"Expected {setting} to be {names}the path of a class, such as "
            f"my_file.MyClass, got {choice!r}."
        )


def find_class(choice: Choice, base: type) -> tuple[type, dict[str, Any]]:
    """Import the class that a choice names; return it with its arguments.

    Raises:
        PTQ4VMError: The class can't be imported, or isn't a subclass of ``base``.
    """
    path, arguments = _path_and_arguments(choice)
    found = import_class(path)
    if not (isinstance(found, type) and issubclass(found, base)):
        raise PTQ4VMError(f"{path} isn't a subclass of {base.__module__}.{base.__qualname__}.")
    return found, dict(arguments)


def import_choices(choices: Iterable[Choice | None]) -> list[type]:
    """Import the custom classes among these choices, skipping built-in names and None.

    Raises:
        PTQ4VMError: A class can't be imported.
    """
    paths = [_path_and_arguments(choice)[0] for choice in choices]
    found = [import_class(path) for path in paths if path is not None and "." in path]
    return [kind for kind in found if isinstance(kind, type)]  # find_class reports the others


def find_callable(setting: str, choice: Choice) -> tuple[str, Any, dict[str, Any]]:
    """Import the function or class that a choice names; return (path, callable, arguments).

    Raises:
        PTQ4VMError: The choice has no path, or the import fails.
    """
    require_choice(setting, choice, ["a name"])
    path, arguments = _path_and_arguments(choice)
    return path, import_class(path), dict(arguments)


def import_class(path: str) -> Any:
    """Import a class, a function or a classmethod by its path.

    Raises:
        PTQ4VMError: The module or class doesn't exist, or the import raises. The message includes
            the original error.
    """
    owner, _, name = path.rpartition(".")
    try:
        try:
            return getattr(import_module(owner), name)
        except ModuleNotFoundError as error:
            if error.name != owner or "." not in owner:
                raise
            return resolve_name(path)  # a method of a class
    except Exception as error:  # User code may raise anything.
        raise PTQ4VMError(f"Can't import {path}: {_reason(error)}.") from error


def find_imported(choice: Choice, base: type) -> tuple[type, dict[str, Any]] | None:
    """Return the class and arguments of a stored choice, or None if the class isn't imported.

    This function never imports anything. Unlike a configuration, a stored model is untrusted.
    """
    path, arguments = _path_and_arguments(choice)
    module_name, _, name = path.rpartition(".")
    found = getattr(sys.modules.get(module_name), name, None)
    if isinstance(found, type) and issubclass(found, base):
        return found, dict(arguments)
    return None


def require_known_classes(stored: Any, given: Any, file: object) -> None:
    """Refuse stored settings that would import a class which the user hasn't named or imported.

    Args:
        stored: settings from a checkpoint or a run folder, nested in any way.
        given: the user's own settings.
        file: where the stored settings come from, for the message.

    Raises:
        PTQ4VMError: The stored settings name such a class.
    """
    named = {path for _, path in _list_class_paths(given)}
    for setting, path in _list_class_paths(stored):
        # Our own code checks the base class of a choice. A parser would create any other class.
        if path in named or (setting in _CHOICES and find_imported(path, object)):
            continue
        raise PTQ4VMError(
            f"{file} names the class {path!r} as {setting}, and stored files never import code. "
            "If you trust the class, name it in your own settings."
        )


def _list_class_paths(value: Any, setting: str = "a setting") -> Iterator[tuple[str, str]]:
    """Yield each class path in nested settings, after the name of its setting."""
    if isinstance(value, str) and setting in _CHOICES and "." in value:
        yield setting, value
    elif isinstance(value, Mapping):
        if "class_path" in value:
            yield setting, str(value["class_path"])
            for _, path in _list_class_paths(list(value.values())):
                yield f"an argument of {setting}", path
        else:
            for key, item in value.items():
                yield from _list_class_paths(item, key)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _list_class_paths(item)


def custom_parameters(created: type) -> set[str]:
    """Return the constructor arguments that custom subclasses add to their ptq4vm base class."""
    names: set[str] = set()
    for kind in created.__mro__:
        if "__init__" not in vars(kind):
            continue
        parameters = {
            parameter.name
            for parameter in user_signature(kind).parameters.values()
            if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        }
        if kind.__module__.partition(".")[0] == "ptq4vm":
            return names - parameters
        names |= parameters
    return names


def _path_and_arguments(choice: Any) -> tuple[Any, Any]:
    if not isinstance(choice, Mapping):
        return choice, {}
    # jsonargparse puts command-line arguments next to init_args, not inside it.
    options = {name: choice[name] for name in choice.keys() - {"class_path", "init_args"}}
    arguments = choice.get("init_args") or {}
    path = choice.get("class_path") if isinstance(arguments, Mapping) else None
    return path, {**dict(arguments), **options} if path else {}


def _reason(error: Exception) -> str:
    """Format an exception with its location in the user's file."""
    if isinstance(error, SyntaxError):  # Its message already includes the line.
        return f"{type(error).__name__}: {error}"
    place = ""
    for frame in extract_tb(error.__traceback__):
        if not frame.filename.startswith("<") and frame.name == "<module>":
            place = f" ({frame.filename}, line {frame.lineno})"
    return f"{type(error).__name__}: {error}{place}"
