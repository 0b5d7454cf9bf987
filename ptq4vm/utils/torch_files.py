"""Reading of tensors from files, without running code in them."""

import pickle
import re
import struct
import warnings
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
    if "TorchScript" in message:
        return "is a TorchScript program"
    if isinstance(error, OSError) and error.strerror:
        return f"can't be read: {error.strerror}"
    return "is damaged, or wasn't written by torch.save"
