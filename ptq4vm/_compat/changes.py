"""Lets functions and classes that are still there take earlier arguments and attributes too."""

from collections.abc import Callable
from functools import wraps
from inspect import Parameter, Signature, signature
from operator import attrgetter
from types import ModuleType
from typing import Any, NamedTuple

from ptq4vm._compat.names import current_path
from ptq4vm._compat.warning import warn, warn_once

in_signatures = True
"""Whether signatures show earlier arguments; the reference, which is built without, doesn't."""


class Change(NamedTuple):
    """Earlier use of a function or class, see :func:`accept`."""

    arguments: list[str]
    start: int
    is_earlier: Callable[[Any], bool] | None
    attributes: dict[str, Any]
    translate: Callable[..., Any] | None


CHANGES: dict[str, dict[str, Change]] = {}
"""By today's module and name."""


def accept(
    path: str,
    arguments: str = "",
    start: int = 0,
    is_earlier: Callable[[Any], bool] | None = None,
    /,
    **attributes: Any,
) -> Callable[[Any], Any]:
    """Let a function or class be used as it once was, as soon as it is imported.

    Args:
        path: its module and name, below ``ptq4vm``.
        arguments: earlier ones, in their order.
        start: place of the first of them, if they were given by place.
        is_earlier: whether a value at this place was given in the earlier order.
        attributes: by earlier name, today's, or what computes it.

    Returns:
        Decorator for a function that is called in place of it, with it as the first argument.
    """
    module, _, name = current_path(f"ptq4vm.{path}").rpartition(".")
    changes = CHANGES.setdefault(module, {})

    def translated_by(translate: Any) -> Any:
        changes[name] = Change(arguments.split(), start, is_earlier, attributes, translate)
        return translate

    translated_by(None)
    return translated_by


def accept_earlier(module: ModuleType) -> None:
    """Change the functions and classes of a module that was just imported."""
    for name, change in CHANGES[module.__name__].items():
        today = getattr(module, name)
        for earlier, attribute in change.attributes.items():
            is_name = isinstance(attribute, str)
            setattr(today, earlier, _alias(today, earlier, attribute) if is_name else attribute)
        if change.translate or change.is_earlier:
            setattr(module, name, _accepting(today, change))


def _alias(owner: type, earlier: str, attribute: str) -> Any:
    """Return a method or property that reads an attribute, or one of an attribute."""

    def read(value: Any) -> Any:
        warn(f"{owner.__name__}.{earlier}", f"{owner.__name__}.{attribute}")
        return attrgetter(attribute)(value)

    method = getattr(owner, attribute, None)
    if not callable(method):
        return property(read)
    return wraps(method)(lambda value, *args, **kwargs: read(value)(*args, **kwargs))


def _accepting(today: Any, change: Change) -> Any:
    """Return a function that takes earlier arguments too, or the class itself after it does."""
    shown = _shown(signature(today), change)
    if not isinstance(today, type):
        call = _translating(today, change, bound=0)
        call.__signature__ = shown  # type: ignore[attr-defined]
        return call
    maker = "__new__" if issubclass(today, tuple) else "__init__"
    setattr(today, maker, _translating(getattr(today, maker), change, bound=1))
    today.__signature__ = _OwnSignature(today, shown)  # type: ignore[attr-defined]
    return today


def _shown(today: Signature, change: Change) -> Signature:
    """Return a signature with the earlier arguments, unless it takes any."""
    parameters = list(today.parameters.values())
    if not in_signatures or parameters[-1].kind is Parameter.VAR_KEYWORD:
        return today
    behind = change.start == len(parameters)
    kind = Parameter.POSITIONAL_OR_KEYWORD if behind else Parameter.KEYWORD_ONLY
    earlier = [
        Parameter(name, kind, default=None, annotation=Any)
        for name in change.arguments
        if name not in today.parameters
    ]
    return today.replace(parameters=[*parameters, *earlier])


def _translating(today: Callable[..., Any], change: Change, bound: int) -> Callable[..., Any]:
    """Return a function that is called as before; ``bound`` counts arguments such as ``self``."""
    start = change.start + bound

    @wraps(today)
    def call(*args: Any, **kwargs: Any) -> Any:
        if change.is_earlier and len(args) > start and change.is_earlier(args[start]):
            name = today.__qualname__.partition(".")[0]
            warn_once(
                f"{name} has another order of arguments today. Give {change.arguments[0]} and "
                "others by name."
            )
            kwargs = {**dict(zip(change.arguments, args[start:], strict=False)), **kwargs}
            args = args[:start]
        if change.translate is None:
            return today(*args, **kwargs)
        return change.translate(today, *args, **kwargs)

    return call


class _OwnSignature:
    """The signature of a class, which its subclasses don't inherit."""

    def __init__(self, owner: type, shown: Signature) -> None:
        self.owner, self.shown = owner, shown

    def __get__(self, instance: Any, owner: type) -> Signature:
        if instance is not None or owner is not self.owner:
            raise AttributeError("__signature__")
        return self.shown
