"""Attributes whose names subclasses written for earlier versions may use for their own."""

from typing import Any


class Alias:
    """Another name of an attribute. Unlike a property, it gives way to a value that is assigned."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __get__(self, instance: object, owner: type) -> Any:
        """Return the attribute."""
        return getattr(owner if instance is None else instance, self.name)
