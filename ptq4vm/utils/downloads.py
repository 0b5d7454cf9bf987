"""Downloads into the cache, verified by checksum."""

import math
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from email.utils import parsedate_to_datetime
from http.client import HTTPException
from pathlib import Path
from ssl import SSLCertVerificationError, SSLEOFError
from urllib.error import HTTPError, URLError
from urllib.request import urlopen

from ptq4vm.errors import PTQ4VMError
from ptq4vm.utils.digests import sha256_of

_CONNECT_SECONDS = 10
_PAUSES = (1, 3, 9)
"""Seconds before each further try on a connection that dropped."""
_BUSY = (429, 502, 503, 504)
"""HTTP statuses of a busy server or proxy that may answer later."""
_GONE = (404, 410, 451)
_LONGEST_PAUSE = 60
"""Most seconds to wait for a busy server before each further try."""

Report = Callable[[str], None]
Attempt = Callable[[Path], None]
"""Writes a file from one source, or raises :class:`SourceError`."""


class SourceError(Exception):
    """Failure of one source, after which the next one is tried."""

    remedy = "Connect to the network"


class UntrustedError(SourceError):
    """Certificate that this computer doesn't trust, for example of a company's proxy."""

    remedy = (
        "Set SSL_CERT_FILE to the certificate file of your network, which its administrator has, "
        "and check the clock of this computer"
    )


class GoneError(SourceError):
    """File that the server no longer has."""

    remedy = "The file is no longer there. Update ptq4vm"


class DroppedError(SourceError):
    """Connection that broke during the download; worth another try."""


class BusyError(SourceError):
    """Answer of a busy server; worth another try later."""

    remedy = "Run the command again later; a limit on downloads can last half an hour"

    def __init__(self, message: str, seconds: float) -> None:
        super().__init__(message)
        self.seconds = seconds
        """Seconds that the server asks to wait; 0 if it doesn't say."""
        if seconds:
            wait = f"{seconds:.0f} s" if seconds < 120 else f"{math.ceil(seconds / 60)} min"
            self.remedy = f"The server asks to wait {wait}. Run the command again after that"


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
    reasons, remedy = [], SourceError.remedy
    failure = None
    for origin, attempt in sources.items():
        say(f"Downloading {path.name} from {origin}")
        try:
            attempt(fresh)
            _check_sum(fresh, sha256)
        except SourceError as error:
            say(f"Download failed: {error}")
            reasons.append(f"\n  {origin}: {error}")
            if remedy == SourceError.remedy:
                remedy = error.remedy
            fresh.unlink(missing_ok=True)
            failure = error
        else:
            return
    raise PTQ4VMError(
        f"Can't download {path.name} (sha256 {sha256}):{''.join(reasons)}\n{remedy}, or save the "
        f"file as {path} yourself."
    ) from failure


def from_url(url: str, fresh: Path, report: Report | None = None) -> None:
    """Download a file. Start again if the connection breaks or the server is busy.

    Args:
        url: Address of the file.
        fresh: Path to write it to.
        report: Callback that receives a line before each wait for a busy server.

    Raises:
        SourceError: The download failed.
    """
    for pause in _PAUSES:
        try:
            _download(url, fresh)
        except DroppedError:
            time.sleep(pause)
        except BusyError as error:
            if error.seconds > _LONGEST_PAUSE:
                raise
            seconds = error.seconds or 5 * pause
            if report is not None:
                report(f"The server is busy ({error}). Trying again in {seconds:.0f} s")
            time.sleep(seconds)
        else:
            return
    _download(url, fresh)


def _download(url: str, fresh: Path) -> None:
    with fresh.open("wb") as file:
        file.writelines(_received(url))


def _received(url: str) -> Iterator[bytes]:
    """Yield the content of a file as it arrives."""
    count = 0
    try:
        with urlopen(url, timeout=_CONNECT_SECONDS) as answer:
            while chunk := answer.read(1 << 20):
                count += len(chunk)
                yield chunk
            expected = answer.headers["Content-Length"]
    except URLError as error:  # no connection, or an error page
        message = f"{type(error).__name__}: {error}"
        if isinstance(error, HTTPError) and error.code in _BUSY:
            raise BusyError(message, _seconds_until(error.headers["Retry-After"])) from error
        if isinstance(error, HTTPError) and error.code in _GONE:
            raise GoneError(message) from error
        if isinstance(error.reason, ConnectionResetError | ConnectionAbortedError | SSLEOFError):
            raise DroppedError(message) from error
        if isinstance(error.reason, SSLCertVerificationError):
            raise UntrustedError(message) from error
        raise SourceError(message) from error
    except (OSError, HTTPException) as error:
        raise DroppedError(f"{type(error).__name__}: {error}") from error
    # http.client takes the end of the connection for the end of the file.
    if expected is not None and count < int(expected):
        raise DroppedError(f"the connection ended after {count} of {expected} bytes")


def _seconds_until(moment: str | None) -> float:
    """Return the seconds of ``Retry-After``, which has their number or a date; 0 for neither."""
    if moment is None or moment.isdecimal():
        return float(moment or 0)
    try:
        return max(0.0, parsedate_to_datetime(moment).timestamp() - time.time())
    except (ValueError, OverflowError):
        return 0.0


def _check_sum(fresh: Path, sha256: str) -> None:
    if not (got := sha256_of(fresh)).startswith(sha256):
        raise SourceError(
            f"expected sha256 {sha256}, got {got} ({fresh.stat().st_size} bytes): another file, or "
            "a login page"
        )
