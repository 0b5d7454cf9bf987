"""Shortens the settings that tell runs apart: mappings, and values that fits chose themselves."""

import json
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import combinations
from typing import Any

from ptq4vm.utils.digests import short_hash

_ENTRY = re.compile(r"(.*\blayer_bits|(?:start\.)?fit\.(?:own_settings\.|callbacks\.)?\w+)\.(.+)")
"""Flat key of an entry of a mapping, with the names of both."""
_NO_MAPPINGS = ("fit.code", "fit.own_settings", "fit.callbacks")
_LISTED = 3
"""Maximum number of entries that are spelled out."""
_OPTIONS = {
    "data.size": {"data.height", "data.width"},
    "batch_size": {"data.batch_size"},
    "global_batch_size": {"data.global_batch_size"},
    "steps_per_epoch": {"data.steps_per_epoch"},
}
"""Stored settings whose options have other names."""


def join_mappings(runs: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the flat settings of runs, with each long mapping as one value.

    ``layer_bits`` is always joined, and a mapping of a phase if many of its entries differ.
    """
    keys_by_mapping = defaultdict(set)
    for settings in runs:
        for match in filter(None, map(_ENTRY.fullmatch, settings)):
            keys_by_mapping[match[1]].add(match[0])
    joined = [dict(settings) for settings in runs]
    for name, keys in keys_by_mapping.items():
        if not _is_long(name, keys, runs):
            continue
        for settings in joined:
            present = sorted(keys & settings.keys())
            entries = {key.removeprefix(f"{name}."): settings.pop(key) for key in present}
            if len(entries) > _LISTED:
                settings[name] = f"{len(entries)} entries #{short_hash(entries)[:6]}"
            elif entries:
                settings[name] = entries
    return joined


def _is_long(name: str, keys: set[str], runs: Sequence[Mapping[str, Any]]) -> bool:
    if name.endswith("layer_bits"):
        return True
    if name.endswith(_NO_MAPPINGS) or f"{name}.class_path" in keys:
        return False
    differing = [key for key in keys if any(run.get(key) != runs[0].get(key) for run in runs)]
    return len(differing) > _LISTED


def chosen_names(record: Mapping[str, Any]) -> set[str]:
    """Return the settings that a fit chose by itself, and those of its start as ``start.NAME``."""
    names = set()
    for prefix, fit in (("", record), ("start.", record.get("start") or {})):
        chosen = set(fit.get("chosen", ()))
        chosen |= {name for name, options in _OPTIONS.items() if options <= chosen}
        names |= {prefix + name for name in chosen}
    return names


def without_chosen(
    keys: Sequence[str], runs: Sequence[Mapping[str, Any]], chosen: set[str], bits: Sequence[object]
) -> list[str]:
    """Leave out the settings that all runs chose, and that follow from what else differs.

    Args:
        keys: settings that differ.
        runs: flat settings of each run.
        chosen: settings that no run states.
        bits: bits of each run.
    """
    stated = [key for key in keys if key not in chosen]
    causes = [
        json.dumps([run_bits, *map(settings.get, stated)])
        for settings, run_bits in zip(runs, bits, strict=True)
    ]
    shown = set(stated)
    for (cause, first), (other_cause, second) in combinations(zip(causes, runs, strict=True), 2):
        if cause == other_cause:  # another version of ptq4vm may choose other values
            shown |= {key for key in keys if first.get(key) != second.get(key)}
    return [key for key in keys if key in shown]
