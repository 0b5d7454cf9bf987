"""Annotations that tell type checkers more than jsonargparse, which builds options from them."""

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
