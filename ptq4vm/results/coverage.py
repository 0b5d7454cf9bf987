"""What scores cover, in records, logs and captions."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ptq4vm.settings.scoring import Coverage
from ptq4vm.utils.files import parsed

SCORED, SCORED_HELD_OUT = "scored", "scored_held_out"
"""Keys of the evaluation clips, and of the held-out people that were scored in addition."""


def coverage_values(coverage: Mapping[str, Coverage]) -> dict[str, dict[str, Any]]:
    """Return the fields and the ``text`` of each coverage, for JSON files and loggers."""
    values = {key: {**each._asdict(), "text": str(each)} for key, each in coverage.items()}
    return json.loads(json.dumps(values))  # type: ignore[no-any-return]  # YAML has no tuples


def read_coverage(values: Mapping[str, Any], path: Path) -> dict[str, Coverage]:
    """Return the coverage of the final scores out of a record, or the ``meta`` of results.

    Raises:
        PTQ4VMError: The values, which come from ``path``, are damaged.
    """
    coverage = {}
    for key in (SCORED, SCORED_HELD_OUT):
        if isinstance(stored := values.get(key), dict):
            fields = {name: stored[name] for name in Coverage._fields if name in stored}
            coverage[key] = parsed(fields, Coverage, "what a score covers", path, "Score again.")
    return coverage


def caption(coverage: Mapping[str, Coverage]) -> str:
    """Return the sentence below a table of scores; empty if their coverage is unknown."""
    if not coverage:
        return ""
    return f"Scored on {', and on '.join(map(str, coverage.values()))}."
