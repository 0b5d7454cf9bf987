"""Digest of the code of users' data sources, which decides the clips as their files do."""

import hashlib
import inspect
import sys
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

_OURS = "ptq4vm"


def digest_code(source: object) -> str | None:
    """Hash the classes of an object that aren't part of ptq4vm, with their modules' files.

    Returns:
        16 hexadecimal digits, which change with an edit of the file, and where a method was
        replaced while the program runs; None if all classes are ptq4vm's.
    """
    classes = [kind for kind in type(source).__mro__ if _is_users(kind)]
    if not classes:
        return None
    digest = hashlib.sha256()
    for kind in classes:
        path = getattr(sys.modules.get(kind.__module__), "__file__", None)
        if path is not None and Path(path).is_file():  # a notebook has none
            digest.update(Path(path).read_bytes())
        for name, value in sorted(vars(kind).items()):
            function = inspect.unwrap(value) if callable(value) else value
            if isinstance(function, FunctionType):
                for part in _parts(function.__code__):
                    digest.update(f"{name} {part}\n".encode(errors="surrogateescape"))
    return digest.hexdigest()[:16]


def _is_users(kind: type) -> bool:
    package = kind.__module__.partition(".")[0]
    return package != _OURS and package not in sys.stdlib_module_names


def _parts(code: CodeType) -> Iterator[Any]:
    """Yield what a function does, without its place in the file."""
    yield code.co_code.hex()
    yield code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _parts(constant)
        else:
            yield repr(constant)
