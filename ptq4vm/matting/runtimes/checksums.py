"""Checksums of exported models. No runtime notices damaged weights.

A checksum has the length and the CRC-32 of the content. Damage keeps the length. Content of another
length was edited by another program, which kept the metadata, and is accepted.
"""

import re
import zlib
from pathlib import Path

from ptq4vm.errors import ModelError

BLANK_CHECKSUM = "0" * 24
"""Placeholder in the description of an exported file, for :func:`with_checksum`."""
_ENTRY = re.compile(rb'"checksum": "([0-9a-f: ]{24})"')


def checksum(content: bytes | memoryview) -> str:
    """Return the checksum of a serialized ONNX graph, or of a whole file."""
    return f"{len(content)}:{zlib.crc32(content):08x}"


def require_checksum(content: bytes | memoryview, recorded: str, path: Path) -> None:
    """Raise a ModelError if the content of a file is damaged."""
    if recorded.startswith(f"{len(content)}:") and recorded != checksum(content):
        raise ModelError(f"{path} is damaged. Copy it again, or export it again.", path)


def with_checksum(content: bytes) -> bytes:
    """Fill in the checksum of a whole file, without moving any of its bytes."""
    return _with_entry(content, checksum(content))


def read_checked(path: Path) -> bytes:
    """Read a file from :func:`with_checksum`, or an older one without a checksum.

    Raises:
        ModelError: the file is damaged.
    """
    content = path.read_bytes()
    if entry := _ENTRY.search(content):
        require_checksum(_with_entry(content, BLANK_CHECKSUM), entry[1].decode().strip(), path)
    return content


def has_checksum(content: bytes) -> bool:
    """Return whether a file was written by :func:`with_checksum`. It may have been edited since."""
    return _ENTRY.search(content) is not None


def is_unchanged(content: bytes) -> bool:
    """Return whether a file is exactly as :func:`with_checksum` returned it."""
    return has_checksum(content) and with_checksum(_with_entry(content, BLANK_CHECKSUM)) == content


def _with_entry(content: bytes, value: str) -> bytes:
    return _ENTRY.sub(f'"checksum": "{value:24}"'.encode(), content)
