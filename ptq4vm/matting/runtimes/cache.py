"""Local cache of exported and compiled models."""

import hashlib
import platform
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path

from ptq4vm.model_files import FINAL_CHECKPOINT, find_checkpoint
from ptq4vm.utils.digests import digest_file
from ptq4vm.utils.files import cache_folder

_PUBLISHED = ("rvm_mobilenetv3", "rvm_resnet50")
"""Models whose weights are downloaded by name."""
_KEPT = 2e9
"""Maximum bytes in the folder; the oldest files are removed."""
_ABOVE_EXPORTS = ("cli", "pipeline", "parsing", "phases", "fitting", "results", "calibration")
"""Packages that ``deploy`` can't import, by the contract in setup.cfg."""


def cached_path(key: str, runtime: str | None = None) -> Path:
    """Return the cache path of a model that the current code exports for a runtime.

    Without a runtime, it is for the fastest one on this kind of CPU.
    """
    target = runtime or platform.machine()
    return cache_folder() / "models" / f"{key}-{target}-{_digest_exporter()}.onnx"


@cache
def _digest_exporter() -> str:
    """Return a digest of all code on which exported models may depend."""
    package, digest = Path(__file__).parents[2], hashlib.sha256()
    for path in sorted(package.rglob("*.py")):
        if path.relative_to(package).parts[0] not in _ABOVE_EXPORTS:
            digest.update(path.read_bytes())
    return digest.hexdigest()[:16]


def remove_oldest_models() -> None:
    """Remove the least recently used files while the cache exceeds 2 GB."""
    room = _KEPT
    with suppress(OSError):  # another process may remove them too
        paths = (cache_folder() / "models").rglob("[!.]*.*")  # hidden ones are being written
        for path in sorted(paths, key=lambda path: path.stat().st_mtime, reverse=True):
            room -= path.stat().st_size
            if room < 0:
                path.unlink()


def cache_key(model: Path, network: str) -> str | None:
    """Return a cache key for a model given by name or file; None for other models."""
    if str(model) in _PUBLISHED:
        return str(model)
    path = find_checkpoint(model)
    # The user's function may have changed. A quantized checkpoint is checked against it on export.
    registry = sys.modules.get("ptq4vm.models.registry")
    if registry is not None and registry.origin_of(network) and path.name != FINAL_CHECKPOINT:
        return None
    return f"{network}-{digest_file(path)}" if path.is_file() else None
