"""Code hash of custom data sources. Their clips depend on their code as well as their files."""

import hashlib
import inspect
import sys
from collections.abc import Iterator
from types import CodeType, FunctionType
from typing import Any

from ptq4vm.utils.user_code import UsedCode, file_of

_OURS = "ptq4vm"


def digest_code(source: object) -> str | None:
    """Hash the custom classes of an object, along with the files that define them.

    Checkpoints store this hash, so its value for the same code must not change.

    Returns:
        16 hexadecimal digits, or None if the object has no custom class. The hash changes when a
        file is edited or a method is replaced at run time.
    """
    classes = [kind for kind in type(source).__mro__ if _is_custom(kind)]
    if not classes:
        return None
    digest = hashlib.sha256()
    for kind in classes:
        if path := file_of(kind.__module__):
            digest.update(path.read_bytes())
        for name, value in sorted(vars(kind).items()):
            function = inspect.unwrap(value) if callable(value) else value
            if isinstance(function, FunctionType):
                for part in _parts(function.__code__):
                    digest.update(f"{name} {part}\n".encode(errors="surrogateescape"))
    return digest.hexdigest()[:16]


def digest_other_code(source: object) -> str | None:
    """Hash all custom code that an object uses, if some of it is in a notebook or in other files.

    Returns:
        None if the files that :func:`digest_code` hashes have all of that code.
    """
    if not _is_custom(type(source)):
        return None
    used = UsedCode(type(source))
    hashed = {kind.__module__ for kind in type(source).__mro__ if file_of(kind.__module__)}
    return None if used.modules <= hashed else used.digest()


def _is_custom(kind: type) -> bool:
    package = kind.__module__.partition(".")[0]
    return package != _OURS and package not in sys.stdlib_module_names


def _parts(code: CodeType) -> Iterator[Any]:
    """Yield the bytecode, names and constants of a function, but not its line numbers."""
    yield code.co_code.hex()
    yield code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _parts(constant)
        elif isinstance(constant, frozenset) and sum(isinstance(x, str) for x in constant) > 1:
            yield sorted(map(repr, constant))  # the order of strings differs between processes
        else:
            yield repr(constant)
