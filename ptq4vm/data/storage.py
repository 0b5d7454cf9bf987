"""Cached tensors in checksummed files, written atomically."""

import hashlib
import warnings
from collections.abc import Iterable, Mapping
from pathlib import Path

import torch
from safetensors.torch import save
from torch import Tensor

from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.files import atomic_write
from ptq4vm.utils.quiet import ShardWarning
from ptq4vm.utils.torch_files import load_safetensors

FORMAT_VERSION = 7
"""Part of every cache key; increment when the content of the cache or its computation changes."""
MATTES_FORMAT = 8
"""Replaces it for the float mattes of scored clips, which must follow any change of decoding."""


def make_folder(folder: Path) -> Path:
    """Create a cache folder; raise a PTQ4VMError if it can't be created."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise PTQ4VMError(
            f"Can't create the cache folder: {error}. Set cache_dir or PTQ4VM_CACHE to a folder "
            "where you may write."
        ) from error
    return folder


def file_name(index: int) -> str:
    """Return the file name of a sequence or chunk."""
    return f"{index:05d}.safetensors"


def write_tensors(path: Path, tensors: Mapping[str, Tensor]) -> None:
    """Write a safetensors file atomically, with its key and a checksum.

    The key is the last three components of the path. They identify the content, since cache folders
    are named by a hash of the settings.

    Raises:
        PTQ4VMError: The file can't be written.
    """
    plain = {name: tensor.detach().cpu().contiguous() for name, tensor in tensors.items()}
    data = save(plain, _header(path, plain))
    with atomic_write(path) as part:
        part.write_bytes(data)


def read_tensors(path: Path, verify: bool = True) -> dict[str, Tensor]:
    """Read a file written by :func:`write_tensors`.

    Args:
        path: The file.
        verify: Check the key and the checksum. This takes longer than reading the file.

    Raises:
        PTQ4VMError: The file is missing, damaged or stale.
    """
    try:
        tensors, header = load_safetensors(path.read_bytes())
        if verify and header != _header(path, tensors):
            raise ValueError("wrong key or checksum")
    except (OSError, ValueError) as error:
        raise PTQ4VMError(
            f"{path} in the calibration cache is damaged or outdated: {error}. Run the command "
            "again to replace it."
        ) from error
    return tensors


def _header(path: Path, tensors: Mapping[str, Tensor]) -> dict[str, str]:
    digest = hashlib.sha256()
    for name, tensor in sorted(tensors.items()):
        digest.update(f"{name} {tensor.dtype} {tuple(tensor.shape)}\n".encode())
        digest.update(tensor.reshape(-1).view(torch.uint8).numpy().data)
    return {"key": "/".join(path.absolute().parts[-3:]), "sha256": digest.hexdigest()}


class CheckedFiles:
    """Record of the cache files that this process has written or verified.

    A recorded file is not verified again unless its inode, size or modification time changes.
    """

    def __init__(self) -> None:
        self._known: dict[Path, tuple[int, ...]] = {}

    def write(self, path: Path, tensors: Mapping[str, Tensor]) -> None:
        """Write a file; see :func:`write_tensors`."""
        write_tensors(path, tensors)
        self._known[path] = _stamp(path)

    def read(self, path: Path) -> dict[str, Tensor]:
        """Read a file, verifying it unless it was verified before; see :func:`read_tensors`."""
        stamp = _stamp(path)
        tensors = read_tensors(path, verify=not stamp or self._known.get(path) != stamp)
        self._known[path] = stamp
        return tensors

    def is_whole(self, path: Path, names: Iterable[str]) -> bool:
        """Return whether a valid file with these tensors exists; warn if it is damaged or stale."""
        stamp = _stamp(path)
        if not stamp or self._known.get(path) == stamp:
            return bool(stamp)
        try:
            if missing := set(names) - set(self.read(path)):
                raise PTQ4VMError(f"missing tensors: {', '.join(sorted(missing))}")
        except PTQ4VMError:
            self._known.pop(path, None)
            warnings.warn(
                f"Replacing {path}, which is damaged or outdated", ShardWarning, stacklevel=2
            )
            return False
        return True


def _stamp(path: Path) -> tuple[int, ...]:
    """Return a file's inode, size and modification time, or an empty tuple if it is missing."""
    try:
        status = path.stat()
    except OSError:
        return ()
    return status.st_ino, status.st_size, status.st_mtime_ns
