"""Python files next to a configuration, whose classes it names by ``class_path``."""

from collections.abc import Iterable

from ptq4vm.recipes import find_classes_beside as find_classes_beside


def configurations_in(words: Iterable[str]) -> list[str]:
    """Return what follows ``--config`` in the words of a command line."""
    found = []
    previous = ""
    for word in words:
        if previous == "--config":
            found.append(word)
        if word.startswith("--config="):
            found.append(word.removeprefix("--config="))
        previous = word
    return found
