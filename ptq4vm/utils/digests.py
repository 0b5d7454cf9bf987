"""Digests of settings and files, by which caches and finished work are found again."""

import hashlib
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ptq4vm.errors import PTQ4VMError

_BLOCKS, _BLOCK = 16, 2**16
"""Number and bytes of the hashed blocks; files up to their product are hashed completely."""


def short_hash(settings: Mapping[str, Any]) -> str:
    """Hash JSON-serializable settings to 16 hexadecimal digits, for folder names."""
    return hashlib.sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest()[:16]


def content_digest(path: Path) -> str:
    """Compute the SHA-256 digest of a file's content, independent of its path and time stamps.

    Files up to 1 MiB are hashed completely. For larger files the size and 16 blocks of 64 KiB,
    evenly spread from first to last byte, are hashed: re-encoding or trimming a video changes most
    of them, but an edit between the blocks that keeps the size is not detected.

    Raises:
        PTQ4VMError: The file can't be read.
    """
    try:
        with path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            digest = hashlib.sha256(str(size).encode())
            whole = size <= _BLOCKS * _BLOCK
            for block in range(1 if whole else _BLOCKS):
                file.seek(0 if whole else block * (size - _BLOCK) // (_BLOCKS - 1))
                digest.update(file.read(_BLOCKS * _BLOCK if whole else _BLOCK))
    except OSError as error:
        raise PTQ4VMError(
            f"Expected a file that can be read, got: {error}. Put it back, or take it out."
        ) from error
    return digest.hexdigest()


def sha256_of(path: Path) -> str:
    """Return the SHA-256 of a file in hexadecimal digits."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def digest_file(path: Path) -> str:
    """Return the beginning of a file's SHA-256."""
    return sha256_of(path)[:32]
