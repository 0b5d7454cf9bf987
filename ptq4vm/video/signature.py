"""Signatures by which ptq4vm recognizes its own images and videos.

A signature is a checksum of the file's content, so an edited file counts as the user's. It is
stored at the end of the file, in a form that decoders skip.
"""

import hashlib
import os
import zlib
from pathlib import Path
from typing import IO

_PNG_END = b"\0\0\0\0IEND\xaeB`\x82"
_SAMPLE = 2**20
"""Bytes that are hashed at each end of a file. Programs that edit a video rewrite both."""
_FREE = b"\0\0\0\x2ffree"
"""Head of an MP4 box that is skipped, with 39 bytes of data."""
_VOID = b"\xec\xa7"
"""Head of a Matroska element that is skipped, with 39 bytes of data."""
_HEADS = {".mp4": _FREE, ".mov": _FREE, ".mkv": _VOID, ".webm": _VOID}
_MARKER = b"ptq4vm\0"
_LONGEST_ENDING = 64
_SEGMENT = b"\x18\x53\x80\x67\x01"
"""Head of Matroska's segment as FFmpeg writes it. The size follows in 7 bytes."""


def sign(path: Path, name: str = "") -> None:
    """Sign a finished image or video.

    Args:
        path: the file.
        name: text that :func:`is_signed` must be given too. Frames in a folder pass their file
            name, so that a renamed copy counts as the user's.
    """
    with path.open("r+b") as file:
        length = file.seek(0, os.SEEK_END)
        if path.suffix.lower() == ".png":
            length -= len(_PNG_END)
        if _HEADS.get(path.suffix.lower()) == _VOID:
            _extend_segment(file, length + len(_ending(file, 0, path.suffix, name)))
        ending = _ending(file, length, path.suffix, name)
        file.seek(length)
        file.write(ending)


def _extend_segment(file: IO[bytes], end: int) -> None:
    """Make Matroska's segment reach to a position. FFmpeg warns of bytes after the segment."""
    file.seek(0)
    size_start = file.read(256).index(_SEGMENT) + len(_SEGMENT)
    file.seek(size_start)
    file.write((end - size_start - 7).to_bytes(7))


def is_signed(path: Path, name: str = "") -> bool:
    """Return whether a file was signed, and hasn't changed since."""
    try:
        with path.open("rb") as file:
            file.seek(-_LONGEST_ENDING, os.SEEK_END)
            if _MARKER not in file.read():  # saves hashing the files of a large data set
                return False
            ending_size = len(_ending(file, 0, path.suffix, name))
            length = file.seek(-ending_size, os.SEEK_END)
            expected = _ending(file, length, path.suffix, name)
            file.seek(length)
            return file.read() == expected
    except OSError:
        return False


def is_output(path: Path) -> bool:
    """Return whether a file is as ptq4vm wrote it, alone or as a frame of a folder."""
    return is_signed(path) or is_signed(path, path.name)


def _ending(file: IO[bytes], length: int, suffix: str, name: str) -> bytes:
    """Return the bytes that follow the first ``length`` bytes of a signed file."""
    digest = hashlib.sha256(os.fsencode(f"{name} {length}"))
    for start in sorted({0, max(length - _SAMPLE, 0)}):
        file.seek(start)
        digest.update(file.read(min(length, _SAMPLE)))
    text = _MARKER + digest.hexdigest()[:32].encode()
    suffix = suffix.lower()
    if suffix == ".png":
        chunk = b"tEXt" + text
        return len(text).to_bytes(4) + chunk + zlib.crc32(chunk).to_bytes(4) + _PNG_END
    return _HEADS.get(suffix, b"") + text  # decoders of other images ignore what follows them
