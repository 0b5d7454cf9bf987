"""Atomic writing of files, exclusive use of folders, and reading into checked values."""

import atexit
import errno
import json
import math
import os
import re
import reprlib
import shutil
import stat
import tempfile
import time
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Literal, get_args, get_origin, get_type_hints
from uuid import uuid4

from filelock import FileLock, Timeout
from pydantic_core import from_json

from ptq4vm.errors import OutputError, PTQ4VMError, reason, remedy
from ptq4vm.utils.processes import is_running, this_process
from ptq4vm.utils.values import use_builtin_fields_

_ABANDONED_AFTER = 24 * 3600.0
"""Seconds after the last write at which another machine's temporary file counts as abandoned."""
_NO_LOCKS = (errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP)
"""Errors of file systems without locks, such as NFS without its daemon, or Lustre's noflock."""
_LARGEST = 1e100
"""Maximum magnitude of finite numbers, so that charts can compute with them."""
_LEAVES = (str, int, float, bool, NoneType)
_made: dict[Path, None] = {}
"""Temporary paths of this process, in order; finished ones are dropped after some more."""
_RECENT = 32
"""Number of latest paths that are kept, since they may not exist yet."""


def cache_folder() -> Path:
    """Return ``$PTQ4VM_CACHE``, else ``$XDG_CACHE_HOME/ptq4vm``, else ``~/.cache/ptq4vm``.

    Raises:
        PTQ4VMError: the user has no home folder.
    """
    default = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "ptq4vm")
    folder = Path(os.environ.get("PTQ4VM_CACHE") or default)
    try:
        return folder.expanduser()
    except RuntimeError as error:
        raise PTQ4VMError(
            f"There is no home folder for the cache {folder}. Set PTQ4VM_CACHE to a full path."
        ) from error


# ---- writing -----------------------------------------------------------------------------------


@contextmanager
def atomic_write(path: Path) -> Iterator[Path]:
    """Write a file atomically: the temporary file replaces ``path`` at the end of the context.

    The temporary file is removed if an exception is raised. The file has the permissions that the
    user's umask gives, whatever the library that wrote it chose.

    Yields:
        Path of the temporary file, in the same folder.

    Raises:
        OutputError: the file can't be written.
    """
    path = Path(path).resolve()
    part = temporary_path(path)
    with _writing(path):
        try:
            part.touch()
            mode = part.stat().st_mode
            yield part
            # Some libraries replace this file by one that others can't read.
            if part.stat().st_mode != mode:
                part.chmod(stat.S_IMODE(mode))
            part.replace(path)
        finally:
            _remove(part)
            _made.pop(part, None)


def write_json(path: Path, value: Any, **options: Any) -> None:
    """Write a JSON file atomically; ``options`` are passed to :func:`json.dumps`.

    Raises:
        OutputError: the file can't be written.
    """
    content = json.dumps(value, indent=2, **options)
    with atomic_write(path) as part:
        part.write_text(content + "\n", encoding="utf-8")


def require_writable(path: Path) -> None:
    """Check that :func:`atomic_write` can write to the path.

    Raises:
        OutputError: the file can't be written, or the path is a folder.
    """
    if path.is_dir():
        raise OutputError(f"{path} is a folder. Name a file in it.", path)
    with _writing(path), tempfile.NamedTemporaryFile(dir=path.parent, prefix=f".{path.stem}."):
        pass


@contextmanager
def _writing(path: Path) -> Iterator[None]:
    """Create the folder of a file, and name the file in errors of writing."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        yield
    except OSError as error:
        message = f"Can't write {path}: {reason(error)}. {remedy(error)}"
        raise OutputError(message, path) from error


def temporary_path(path: Path) -> Path:
    """Return a new hidden path next to ``path``, for a file or folder that will replace it.

    The path is removed at the end of the process if it still exists. Temporary files that killed
    processes left in the folder are removed now. Running processes keep theirs.
    """
    stem = path.stem[:50]  # names have at most 255 bytes
    remove_abandoned(path.parent)
    # Writers choose the format by the suffix.
    part = path.with_name(f".{stem}.{this_process()}.{uuid4().hex[:8]}.part{path.suffix}")
    for earlier in [*_made][:-_RECENT]:
        if not earlier.exists():
            _made.pop(earlier, None)
    _made[part] = None
    return part


def remove_abandoned(folder: Path) -> None:
    """Remove the temporary files that killed processes left in a folder, if it exists."""
    owner = r"(\w{8}-\d+-\d+)\.\w{8}"
    names = re.compile(rf"\..+\.{owner}\.part(\.\w+)?")
    with suppress(OSError):
        for entry in os.scandir(folder):
            if (name := names.fullmatch(entry.name)) and _is_abandoned(entry, name[1]):
                _remove(Path(entry))


def _is_abandoned(entry: os.DirEntry[str], owner: str) -> bool:
    running = is_running(owner)
    if running is None:
        return time.time() - entry.stat().st_mtime > _ABANDONED_AFTER
    return not running


def _remove(path: Path) -> None:
    with suppress(OSError):
        if path.is_dir():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink()


if hasattr(os, "register_at_fork"):  # a child that exits leaves its parent's files
    os.register_at_fork(after_in_child=_made.clear)


@atexit.register
def _remove_made() -> None:
    for path in [*_made]:
        _remove(path)


# ---- ownership ---------------------------------------------------------------------------------


@contextmanager
def locked(place: Path, folder: bool = False) -> Iterator[None]:
    """Use a file or folder exclusively among processes, inside the context.

    This locks a hidden file. The system releases the lock when the process ends in any way. On a
    file system without locks, the place is used without one.

    Args:
        place: file to be written, or folder.
        folder: True if ``place`` is a folder, which is created and contains the lock file.

    Raises:
        OutputError: another process owns it, or the lock file can't be written.
    """
    path = place / ".lock" if folder else place.with_name(f".{place.name}.lock")
    # A soft lock is a marker file, which a dead node would leave behind for good.
    lock = FileLock(path, blocking=False, thread_local=False, fallback_to_soft=False)
    with _writing(path):
        try:
            lock.acquire()
        except Timeout:
            raise OutputError(
                f"{place} is in use by another process. Wait for it to finish, or choose another "
                "place.",
                place,
            ) from None
        except OSError as error:
            if error.errno not in _NO_LOCKS:
                raise
            _remove(path)
            message = f"The file system of {place} has no locks. Run only one job there at a time."
            warnings.warn(message, stacklevel=1)
    try:
        yield
    finally:
        if lock.is_locked:  # it isn't in forked processes
            _remove(path)  # FileLock would leave its file among the results
            lock.release()


# ---- reading -----------------------------------------------------------------------------------


def decode_text(data: bytes, errors: str = "strict") -> str:
    """Decode text in UTF-8, UTF-16 or UTF-32, as editors, spreadsheets and shells save it.

    Byte-order marks decide, else the zero bytes that ASCII has in UTF-16 and UTF-32.

    Args:
        data: Content of a file.
        errors: What happens to other bytes, as for :meth:`bytes.decode`.

    Raises:
        ValueError: The bytes are in another encoding, such as a Windows code page.
    """
    return data.decode(json.detect_encoding(data), errors)


def parse_json(text: str | bytes) -> Any:
    """Parse JSON, which may have infinity and NaN.

    Raises:
        ValueError: the text isn't JSON, or is nested too deeply.
    """
    return from_json(text)


def parse_number(text: str) -> float:
    """Parse a number from a log; infinity and NaN are allowed.

    Raises:
        ValueError: the text isn't a number, or its magnitude is finite and above 1e100.
    """
    value = float(text)
    if math.isfinite(value) and abs(value) > _LARGEST:
        raise ValueError(f"{value:g} is above the limit of {_LARGEST:g}")
    return value


def read_json(
    path: Path, kind: Any = dict, expected: str = "a JSON object", remedy: str = "Remove the file."
) -> Any:
    """Read a JSON file and check the type of its content.

    Args:
        path: file to read.
        kind: expected type, as for :func:`validate`.
        expected: description of the content, for the error message.
        remedy: remedy for other content, for the error message.

    Returns:
        The content as parsed.

    Raises:
        PTQ4VMError: the file doesn't exist, isn't JSON or has another type.
    """
    try:
        if not path.is_file():
            raise OSError("it doesn't exist")
        content = parse_json(decode_text(path.read_bytes()))
    except (ValueError, OSError) as error:
        raise PTQ4VMError(f"Can't read {path} as JSON: {error}. {remedy}") from error
    return validate(content, kind, expected, path, remedy)


def validate(value: Any, kind: Any, expected: str, where: Path | str, remedy: str) -> Any:
    """Check the type of a value as :func:`parsed` does, and return it unchanged.

    A ``TypedDict`` allows further keys.
    """
    parsed(value, kind, expected, where, remedy)
    return value


@cache
def _adapter(kind: Any) -> Any:
    from pydantic import TypeAdapter

    return TypeAdapter(kind)


def parsed(value: Any, kind: Any, expected: str, where: Path | str, remedy: str) -> Any:
    """Return parsed JSON as an object of a type, checked by pydantic.

    Args:
        value: parsed JSON.
        kind: type, also a dataclass or a NamedTuple.
        expected: description of the whole value, for the error message.
        where: file of the value, for the error message.
        remedy: remedy for another type, for the error message.

    Raises:
        PTQ4VMError: the value has another type; the message names the key.
    """
    from pydantic import ValidationError  # which takes a fifth of a second

    # As text: only there is a list also a tuple, and an object a dataclass. What JSON has no type
    # for becomes a list, which fits no number, flag or text.
    text = json.dumps(value, default=lambda other: [str(other)])
    try:
        return _adapter(kind).validate_json(text, strict=True)
    except ValidationError as error:
        first = error.errors()[0]
        value_text = (
            f"{reprlib.repr(first['input'])}, {first['msg'].replace('Input should be', 'not')},"
        )
        if first["type"] == "missing":
            value_text = "nothing"
        elif first["type"] == "unexpected_keyword_argument":
            value_text = "an unknown setting"
        key_path = ".".join(str(key)[:40] for key in first["loc"])
        problem = f"{value_text} for {key_path}" if key_path else value_text.rstrip(",")
        raise PTQ4VMError(f"Expected {expected} in {where}, got {problem}. {remedy}") from None


def check_fields(settings: Any) -> None:
    """Check the numbers, flags, texts and choices among the fields of a dataclass.

    Values of NumPy and Hydra are first replaced by Python's own.

    Raises:
        PTQ4VMError: one has another type; the message names it.
    """
    use_builtin_fields_(settings)
    for name, kind in get_type_hints(type(settings)).items():
        leaves = get_args(kind) if isinstance(kind, UnionType) else (kind,)
        if all(leaf in _LEAVES or get_origin(leaf) is Literal for leaf in leaves):
            value, where = {name: getattr(settings, name)}, type(settings).__name__
            validate(value, dict[str, kind], "a value", where, "Correct it.")  # type: ignore[valid-type]


def write_sorted_json(path: Path, value: Any) -> None:
    """Write a JSON file with sorted keys; values that JSON lacks are converted."""
    write_json(path, value, default=str, sort_keys=True)
