"""Reading of tensors from files, without running code in them."""

import pickle
import re
import struct
import warnings
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load
from torch import Tensor

from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.files import parse_json

_FOREIGN_CLASS = re.compile(r"GLOBAL (\S+) (?:was not|whose)")
_DAMAGE = (
    OSError, EOFError, RuntimeError, ValueError, LookupError, TypeError, AttributeError,
    ArithmeticError, AssertionError, MemoryError, struct.error, pickle.UnpicklingError,
)  # fmt: skip
"""Exceptions of torch's unpickler on invalid files."""
_MODULE_MEMBERS = ("_modules", "_parameters", "_buffers")
"""Attributes of a pickled module that the names of its state dict leave out."""
_OLD_MAGIC = (0x1950A86A20F9469CFC6C).to_bytes(10, "little")
"""Number at the beginning of the files of PyTorch before 1.6."""
_CONVERT = (
    'python -c "import sys, torch; '
    "torch.save(torch.load(sys.argv[1], 'cpu', weights_only=True), sys.argv[2])\""
)


def load_safetensors(data: bytes) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Load tensors, in order of their names, and metadata from the bytes of a safetensors file.

    Files aren't memory-mapped: truncation during reading would crash the process.

    Raises:
        ValueError: the bytes aren't safetensors, or a tensor's dtype isn't supported by the
            installed safetensors and torch.
    """
    try:
        tensors = dict(sorted(load(data).items()))  # safetensors returns them in random order
    except KeyError as error:
        raise ValueError(
            f"tensors of type {error}, which the installed safetensors and torch don't support"
        ) from error
    except (SafetensorError, RuntimeError, TypeError) as error:
        raise ValueError(str(error)) from error
    size = int.from_bytes(data[:8], "little")
    return tensors, parse_json(data[8 : 8 + size]).get("__metadata__") or {}


def load_training_file(path: Path, expected: str, remedy: str) -> Any:
    """Load a file as :func:`load_plain` does, with inert stand-ins for the objects in it.

    Training leaves paths, options, scores and whole modules next to the weights. Their classes are
    neither imported nor called.
    """
    names: list[str] = []
    with suppress(*_DAMAGE):  # load_plain explains it
        names = torch.serialization.get_unsafe_globals_in_checkpoint(path)
    names = [name for name in names if not name.startswith("torch._")]  # these make tensors
    stand_ins: Any = [(_CONTAINERS.get(name, _StandIn), name) for name in names]
    try:
        with torch.serialization.safe_globals(stand_ins):
            return load_plain(path, expected, remedy)
    except PTQ4VMError:
        return load_plain(path, expected, remedy)  # its error names the class


class _StandIn:
    """Replaces a pickled class or function. An object keeps its items and attributes."""

    def __new__(cls, *arguments: Any) -> Any:
        # Of all types, torch gives only an OrderedDict both items and attributes.
        return super().__new__(cls) if arguments else OrderedDict()

    def __setstate__(self, state: Any) -> None:
        pass


_CONTAINERS: dict[str, Any] = {
    "collections.defaultdict": lambda *_: {},
    "collections.deque": lambda *_: [],
}
"""Stand-ins for containers that are created with arguments, and filled afterwards."""


def name_tensors(content: Any) -> dict[str, Tensor]:
    """Return the tensors in nested dicts, lists and loaded objects, by dotted names."""
    return dict(_tensors(content, "", seen=set()))


def _tensors(content: Any, prefix: str, seen: set[int]) -> Iterator[tuple[str, Tensor]]:
    if id(content) in seen or not isinstance(content, dict | list | tuple):
        return
    seen.add(id(content))  # objects may refer to their parents
    items = content if isinstance(content, dict) else dict(enumerate(content))
    attributes = getattr(content, "__dict__", {})
    for key, value in {**attributes, **items}.items():
        if isinstance(value, Tensor) and isinstance(key, str):
            yield prefix + key, value
        yield from _tensors(value, prefix if key in _MODULE_MEMBERS else f"{prefix}{key}.", seen)


def load_plain(path: Path, expected: str, remedy: str, map_location: Any = "cpu") -> Any:
    """Load tensors and plain values from a ``torch.save`` file, without running pickled code.

    Args:
        path: file to read.
        expected: description of the content, for the error message.
        remedy: remedy for other content, for the error message.
        map_location: device of the tensors, as for :func:`torch.load`.

    Raises:
        PTQ4VMError: the file is damaged, or has other content.
    """
    try:
        with warnings.catch_warnings():
            # Kinds of tensors and pickles that torch warns of are rejected with an error.
            warnings.simplefilter("ignore")
            return torch.load(path, map_location=map_location, weights_only=True)
    except _DAMAGE as error:
        if "zipfile format" in str(error) and _has_old_format(path):
            raise PTQ4VMError(
                f"{path} was saved by PyTorch before 1.6, which this PyTorch can't read. Convert "
                f"it in an environment with torch<2.16: {_CONVERT} {path} converted.pth"
            ) from error
        problem = _explain(error)
        raise PTQ4VMError(f"{path} can't be read as {expected}: it {problem}. {remedy}") from error


def _has_old_format(path: Path) -> bool:
    with path.open("rb") as file:
        return _OLD_MAGIC in file.read(32)


def _explain(error: Exception) -> str:
    """Describe the error briefly, since torch's message has several lines and color codes."""
    message = str(error)
    foreign_class = _FOREIGN_CLASS.search(message)
    if foreign_class is not None:
        return f"contains more than tensors: a pickled {foreign_class[1]}"
    if "Unsupported operand 149" in message:  # FRAME
        return "was saved with a pickle_protocol above 3, which PyTorch can't read safely"
    if "TorchScript" in message:
        return "is a TorchScript program"
    if isinstance(error, OSError) and error.strerror:
        return f"can't be read: {error.strerror}"
    return "is damaged, or wasn't written by torch.save"
