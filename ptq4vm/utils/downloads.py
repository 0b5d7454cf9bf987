"""Downloads into the cache, verified by checksum."""

import math
import tempfile
import time
from collections.abc import Callable, Mapping
from email.utils import mktime_tz, parsedate_tz
from http import HTTPStatus
from http.client import HTTPException
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.digests import sha256_of

_TIMEOUT = 10
_PAUSES = (1, 3)
"""Seconds before each further try, unless the server asks for more."""
_MAX_PAUSE = 300
"""Longest wait in seconds. If a server asks for more, the next source is tried instead."""
_GONE = (HTTPStatus.NOT_FOUND, HTTPStatus.GONE, HTTPStatus.UNAVAILABLE_FOR_LEGAL_REASONS)

Report = Callable[[str], None]
Attempt = Callable[[Path], None]
"""Writes a file from one source, or raises :class:`SourceError`."""


class SourceError(Exception):
    """Failure of one source, after which the next one is tried."""


class GoneError(SourceError):
    """File that the server no longer has."""


def fetch_file(
    path: Path, sha256: str, sources: Mapping[str, Attempt], report: Report | None = None
) -> Path:
    """Return a cached file, or download it from the first source that has it.

    If a source sends another file, such as a login page, the next source is tried.

    Args:
        path: Path of the file in the cache.
        sha256: Its checksum in hexadecimal digits, or their beginning.
        sources: Attempts by the name of their source, in order.
        report: Callback that receives one line of text per progress message.

    Returns:
        ``path``.

    Raises:
        PTQ4VMError: No source gives the file, or the cache cannot be written.
    """
    say = report or (lambda line: None)
    try:
        if path.is_file():
            if sha256_of(path).startswith(sha256):
                return path
            say(f"{path} has a wrong checksum (an interrupted copy?). Downloading it again.")
        path.parent.mkdir(parents=True, exist_ok=True)
        # On the destination's file system, so that the final rename is atomic.
        with tempfile.TemporaryDirectory(prefix=".fetch-", dir=path.parent) as folder:
            fresh = Path(folder) / path.name
            _fetch(fresh, path, sha256, sources, say)
            fresh.replace(path)
    except OSError as error:
        raise PTQ4VMError(
            f"Can't write {path.name} to {path.parent}: {error}. Set PTQ4VM_CACHE to a folder "
            "where you may write, with 120 MB of free space."
        ) from error
    return path


def _fetch(
    fresh: Path, path: Path, sha256: str, sources: Mapping[str, Attempt], say: Report
) -> None:
    """Write the file to ``fresh`` from the first source that has it."""
    reasons = []
    failure = None
    for origin, attempt in sources.items():
        say(f"Downloading {path.name} from {origin}")
        try:
            attempt(fresh)
            _check_sum(fresh, sha256)
        except SourceError as error:
            say(f"Download failed: {error}")
            reasons.append(f"\n  {origin}: {error}")
            fresh.unlink(missing_ok=True)
            failure = error
        else:
            return
    raise PTQ4VMError(
        f"Can't download {path.name} (sha256 {sha256}):{''.join(reasons)}\nCheck the network (a "
        f"proxy may need SSL_CERT_FILE) and run the command again, or save the file as {path}."
    ) from failure


def from_url(url: str, fresh: Path, report: Report | None = None) -> None:
    """Download a file, in up to three tries. Wait between them as long as the server asks.

    Args:
        url: Address of the file.
        fresh: Path to write it to.
        report: Callback that receives a line before each further try.

    Raises:
        SourceError: The download failed.
    """
    for pause in (*_PAUSES, None):
        try:
            with urlopen(url, timeout=_TIMEOUT) as answer:
                content = answer.read()
            break
        except (OSError, HTTPException) as error:
            if isinstance(error, HTTPError) and error.code in _GONE:
                raise GoneError(str(error)) from error
            if pause is None:
                raise SourceError(str(error)) from error
            seconds = max(pause, _retry_after(error))
            if seconds > _MAX_PAUSE:
                raise SourceError(f"{error}. The server asks to wait {seconds} s") from error
            if report is not None:
                report(f"{error}. Trying again in {seconds} s")
            time.sleep(seconds)
    fresh.write_bytes(content)


def _retry_after(error: Exception) -> int:
    """Return the seconds of a Retry-After header, which has a number or a date; else 0."""
    header = error.headers.get("Retry-After", "").strip() if isinstance(error, HTTPError) else ""
    if header.isdecimal():
        return int(header)
    date = parsedate_tz(header)
    return 0 if date is None else math.ceil(mktime_tz(date) - time.time())


def _check_sum(fresh: Path, sha256: str) -> None:
    if not (got := sha256_of(fresh)).startswith(sha256):
        raise SourceError(
            f"expected sha256 {sha256}, got {got} ({fresh.stat().st_size} bytes): another file, or "
            "a login page"
        )
