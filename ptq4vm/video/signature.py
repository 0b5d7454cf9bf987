"""Signatures by which ptq4vm recognizes its own PNGs and videos in an output folder.

A signature is a checksum of the file's name and content, so an edited or renamed file counts as the
user's. It is stored at the end of the file, in a form that decoders skip.
"""

import hashlib
import os
import zlib
from pathlib import Path
from typing import IO

_PNG_END = b"\0\0\0\0IEND\xaeB`\x82"
_SAMPLE = 2**20
"""Bytes that are hashed at each end of a file. Programs that edit a video rewrite both."""
_HEADS = {
    ".mp4": b"\0\0\0\x2ffree",  # a box of 47 bytes
    ".mov": b"\0\0\0\x2ffree",
    ".mkv": b"\xec\xa7",  # a Void element with 39 bytes of data
    ".webm": b"\xec\xa7",
}


def sign(path: Path, name: str) -> None:
    """Sign a finished file that will get the given name. Other formats stay unchanged."""
    with path.open("r+b") as file:
        length = file.seek(0, os.SEEK_END)
        if name.lower().endswith(".png"):
            length -= len(_PNG_END)
        ending = _ending(file, length, name)
        file.seek(length)
        file.write(ending)


def is_signed(path: Path) -> bool:
    """Return whether a file was signed under its present name, and hasn't changed since."""
    try:
        with path.open("rb") as file:
            ending_size = len(_ending(file, 0, path.name))
            length = file.seek(-ending_size, os.SEEK_END)
            expected = _ending(file, length, path.name)
            file.seek(length)
            return bool(expected) and file.read() == expected
    except OSError:
        return False


def _ending(file: IO[bytes], length: int, name: str) -> bytes:
    """Return the bytes that follow the first ``length`` bytes of a signed file."""
    digest = hashlib.sha256(os.fsencode(f"{name} {length}"))
    for start in sorted({0, max(length - _SAMPLE, 0)}):
        file.seek(start)
        digest.update(file.read(min(length, _SAMPLE)))
    text = b"ptq4vm\0" + digest.hexdigest()[:32].encode()
    suffix = Path(name).suffix.lower()
    if suffix == ".png":
        chunk = b"tEXt" + text
        return len(text).to_bytes(4) + chunk + zlib.crc32(chunk).to_bytes(4) + _PNG_END
    return _HEADS[suffix] + text if suffix in _HEADS else b""
