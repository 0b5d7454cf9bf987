"""Exceptions for errors that users can correct, and helpers for their messages."""

import errno
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any


class PTQ4VMError(Exception):
    """Error that users can correct; its text says what is wrong, then what to do.

    The text names a file without its folder, so that a service can show it to a customer.

    Args:
        message: the text. It may contain ``path``, whose folder is then left out.
        path: file or folder that the error is about.
        details: text with full paths, for logs and the command line; by default ``message``.
    """

    def __init__(
        self, message: str = "", path: str | Path | None = None, details: str | None = None
    ) -> None:
        self.path, self.details = path, details or message
        if path is not None and (name := Path(path).name):
            for written in (str(path), str(Path(path))):  # with a slash at the end, and without
                message = message.replace(written, name)
        super().__init__(message)


class SourceError(PTQ4VMError):
    """A video, an image or another input can't be read."""


class OutputError(PTQ4VMError):
    """An output can't be written."""


class ModelError(PTQ4VMError):
    """A model can't be opened or run."""


class LimitError(PTQ4VMError):
    """An exported file is further from the float model than the user allows."""


def differences(before: Mapping[str, Any], now: Mapping[str, Any]) -> str:
    """Describe changed settings for an error message; empty if there are none.

    Missing settings count as None. Nested settings are compared one by one, under dotted names.
    """
    before, now = flat_settings(before), flat_settings(now)
    changed = sorted(key for key in {*before, *now} if before.get(key) != now.get(key))
    return "; ".join(_describe_change(key, before.get(key), now.get(key)) for key in changed)


def _describe_change(key: str, before: Any, now: Any) -> str:
    has_hashes = re.search(r"(?<![\w-])(?=\d*[a-f])[0-9a-f]{12,}\b", f"{before} {now}")
    if has_hashes:
        return f"{key}: other content"
    return f"{key}: {before} there, {now} now"


def flat_settings(settings: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten nested settings to dotted names."""
    flat: dict[str, Any] = {}
    for key, value in settings.items():
        nested = isinstance(value, Mapping) and value
        flat |= flat_settings(value, f"{prefix}{key}.") if nested else {f"{prefix}{key}": value}
    return flat


_REMEDIES = {
    "Correct the path.": "ENOENT ENOTDIR EISDIR EEXIST ENAMETOOLONG ELOOP EINVAL ENOTEMPTY",
    "Choose a place where you may read and write, or have its permissions changed.": (
        "EACCES EPERM EROFS"
    ),
    "Free space there, or choose a larger disk.": "ENOSPC",
    "Free space of your quota there, or choose another disk.": "EDQUOT",
    "Raise the limit for the size of a file (ulimit -f), "
    "or choose a file system for larger files.": "EFBIG",
    "Raise the limit for open files (ulimit -n), or use fewer workers.": "EMFILE ENFILE",
    "Free memory, or ask for less: smaller frames, shorter sequences, fewer workers.": (
        "ENOMEM EAGAIN"
    ),
    "Look after the disk or its connection, then run again.": "EIO ENXIO ENODEV ESTALE ETIMEDOUT",
    "End the program that uses it, or choose another place.": "EBUSY ETXTBSY",
}
"""Remedies and the names of the errors that they apply to."""


def reason(error: Exception) -> str:
    """Return the text of an error of the operating system or of FFmpeg, without number and path."""
    return getattr(error, "strerror", None) or str(error)


def remedy(error: Exception) -> str:
    """Return a one-sentence remedy for an error of the operating system or of FFmpeg."""
    name = errno.errorcode.get(getattr(error, "errno", None) or 0)
    return next(
        (text for text, names in _REMEDIES.items() if name in names.split()),
        "Fix the problem and try again.",
    )
