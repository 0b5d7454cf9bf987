"""Cache keys that tell apart networks with the same name and weights."""

from contextlib import suppress
from pathlib import Path

from ptq4vm.data.storage import make_folder
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph.probe import probes_match
from ptq4vm.types import Teacher
from ptq4vm.utils import distributed
from ptq4vm.utils.digests import short_hash
from ptq4vm.utils.files import read_json, write_json

PROBED = "@"
"""Separator before the output fingerprint's name in cache keys and folder names."""


def with_cache_key(teacher: Teacher, cache: Path) -> Teacher:
    """Return the teacher with its output fingerprint added to its key. All ranks must call this."""
    return teacher._replace(key=distributed.broadcast_from_main(_find_key, teacher, cache))


def _find_key(teacher: Teacher, cache: Path) -> str:
    """Return the teacher's key plus the name of the first cached output fingerprint that matches.

    Fingerprints are compared with a tolerance, because their hashes would differ between CPUs. A
    fingerprint without a match is added to the cache.
    """
    probe = None if teacher.probe is None else teacher.probe()
    if probe is None:
        return teacher.key
    folder = make_folder(cache / "probes" / short_hash({"teacher": teacher.key}))
    for path in sorted(folder.glob("[!.]*.json")):
        with suppress(PTQ4VMError):  # skip a damaged file
            if probes_match(read_json(path), probe):
                return f"{teacher.key}{PROBED}{path.stem}"
    write_json(folder / f"{short_hash(probe)}.json", probe)
    return f"{teacher.key}{PROBED}{short_hash(probe)}"
