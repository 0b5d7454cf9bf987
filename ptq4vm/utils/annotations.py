"""Annotations that differ between type checkers and the libraries that read them at run time."""

from annotationlib import Format, get_annotations
from collections.abc import Callable
from inspect import Signature, isfunction, signature, unwrap
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

if TYPE_CHECKING:
    from typing import Unpack as Unpack

    PathOption = str | Path
else:
    PathOption = Path
    """A path that may be a str in Python. With a union, an option would be parsed to either."""

    class Unpack:
        """Hides a TypedDict from jsonargparse, whose options would lose their defaults and help."""

        def __class_getitem__(cls, keywords: type) -> Any:
            return Annotated[Any, keywords]


def user_signature(function: Callable[..., Any]) -> Signature:
    """Return the signature of user code, whose types may be imported only for type checking."""
    return signature(function, annotation_format=Format.FORWARDREF)


class QuotesAnnotations:
    """Base class whose subclasses may name types that are imported only for type checking.

    Lightning and jsonargparse evaluate the annotations of constructors and hooks. An undefined name
    fails there unless it is quoted, so the annotations of such a method are replaced by their text.
    """

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        for method in map(unwrap, filter(isfunction, vars(cls).values())):
            try:
                get_annotations(method)
            except NameError:
                method.__annotations__ = get_annotations(method, format=Format.STRING)
