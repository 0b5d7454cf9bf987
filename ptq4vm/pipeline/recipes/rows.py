"""A recipe is a list of fits, its rows. Each has its files, its start, and options of `fit`."""

import reprlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from ptq4vm.errors import PTQ4VMError
from ptq4vm.recipes import find_shipped
from ptq4vm.settings.defaults import AUTO
from ptq4vm.settings.qconfig import bits_of, canonical_bits
from ptq4vm.utils.files import parsed
from ptq4vm.utils.seeds import SEEDS
from ptq4vm.utils.yaml_files import read_yaml

MOST_FITS = 1000


@dataclass(frozen=True)
class Row:
    """One fit of a recipe."""

    config: str | list[str] = field(default_factory=list)
    """Files of the fit, as for ``--config``."""
    start: str | None = None
    """Name of the earlier row whose model this fit starts from."""
    options: dict[str, Any] = field(default_factory=dict)
    """Options of `fit`, without the dashes."""

    @property
    def files(self) -> list[str]:
        """The files of ``config``."""
        return [self.config] if isinstance(self.config, str) else self.config


@dataclass(frozen=True)
class Recipe:
    """The fits of a run."""

    rows: dict[str, Row]
    """By name, in the order in which they run."""
    bits: dict[str, dict[str, Any]] = field(default_factory=dict)
    """Options of the rows that quantize, by a label such as ``W4A8`` or ``W4A8_mixed``."""
    seeds: Sequence[int] = ()
    """The seeds that the rows are repeated for."""
    shared: Row = field(default_factory=Row)
    """Files and options of all rows. They follow a row's files, and come before its options."""

    def split_name(self, name: str) -> tuple[str, int | None]:
        """Return the name that a row has in the recipe's file, and its seed in a study."""
        row, _, seed = name.rpartition("_seed")
        return (row, int(seed)) if self.seeds else (name, None)


def read_recipe(path: Path) -> Recipe:
    """Read a recipe.

    Raises:
        PTQ4VMError: The file has other content, or names a missing file or start.
    """
    try:
        recipe = read_yaml(path)
    except (yaml.YAMLError, ValueError) as error:  # the latter for an impossible number or date
        raise PTQ4VMError(f"{path} isn't YAML: {' '.join(str(error).split())}") from error
    _require_keys(recipe, ("rows", "bits", "seeds", "config", "options"), str(path))
    if not isinstance(recipe.get("rows"), dict) or not recipe["rows"]:
        raise PTQ4VMError(f"{path} has no rows. List its fits below the key rows.")
    common = {key: recipe[key] for key in ("config", "options") if key in recipe}
    shared = parsed(common, Row, "files and options of all rows", path, "Correct them.")
    shared = Row([_find_file(file, path.parent) for file in shared.files], None, shared.options)
    rows: dict[str, Row] = {}
    for name, values in recipe["rows"].items():
        place = f"the row {name} of {path}"
        if not isinstance(name, str) or not name.isidentifier():
            raise PTQ4VMError(f"Name {place} with letters, digits and _ alone: it names a folder.")
        values = {} if values is None else values
        _require_keys(values, ("config", "start", "options"), place)
        row = parsed(values, Row, "a row", path, f"Correct the row {name}.")
        if not row.files and not shared.files:
            raise PTQ4VMError(
                f"No config is given for {place}. Name one such as fit/biq_w8a8.yaml."
            )
        if row.start is not None and row.start not in rows:
            raise PTQ4VMError(f"The start of {place} is {row.start}, which is no earlier row.")
        files = [_find_file(file, path.parent) for file in row.files]
        rows[name] = Row(files, row.start, row.options)
    bits = _read_bits(recipe.get("bits", {}), path)
    if "seeds" not in recipe:
        require_few_fits(len(rows))
        return Recipe(rows, bits, shared=shared)
    seeds = _read_seeds(recipe["seeds"], path)
    require_few_fits(len(rows) * len(seeds))
    return Recipe(_for_each_seed(rows, seeds), bits, seeds, shared)


def require_few_fits(count: int) -> None:
    """Refuse a run with more than :data:`MOST_FITS` fits."""
    if count > MOST_FITS:
        raise PTQ4VMError(
            f"This run has {count:,} fits, and the limit is {MOST_FITS:,}. Use fewer rows, seeds "
            "or bits."
        )


def _read_seeds(seeds: Any, path: Path) -> list[int]:
    are_seeds = isinstance(seeds, list) and all(type(x) is int and 0 <= x < SEEDS for x in seeds)
    if not are_seeds or not seeds or len(set(seeds)) < len(seeds):
        given = reprlib.repr(seeds)
        raise PTQ4VMError(f"Expected different seeds such as [0, 1, 2] in {path}, got {given}.")
    return list(seeds)


def _for_each_seed(rows: Mapping[str, Row], seeds: Sequence[int]) -> dict[str, Row]:
    """Repeat the rows seed by seed, so that a stopped study has whole pairs."""
    repeated = {}
    for seed in seeds:
        for name, row in rows.items():
            start = row.start and f"{row.start}_seed{seed}"
            repeated[f"{name}_seed{seed}"] = Row(row.config, start, row.options)
    return repeated


def _read_bits(values: object, path: Path) -> dict[str, dict[str, Any]]:
    form, example = (
        dict[str, dict[str, Any] | None],
        "W4A8_mixed: {model.qconfig.small_layers: 0.1}",
    )
    stated = parsed(values, form, "options by bits", path, f"Below bits, write `{example}`.")
    bits = {canonical_label(label): options or {} for label, options in stated.items()}
    if len({label.lower() for label in bits}) < len(stated):
        raise PTQ4VMError(f"Two bits of {path} differ only in case. Rename one: they name folders.")
    return bits


def canonical_label(label: str) -> str:
    """Return a label with its bits in upper case: ``w4a8_mixed`` -> ``W4A8_mixed``.

    Raises:
        PTQ4VMError: It doesn't start with bits, or can't name a folder.
    """
    bits = bits_of(label)
    canonical = (bits if label == AUTO else canonical_bits(bits)) + label.removeprefix(bits)
    if not label.isidentifier():
        raise PTQ4VMError(f"Name {label!r} with letters, digits and _ alone: it names a folder.")
    return canonical


def _require_keys(values: object, known: tuple[str, ...], place: str) -> None:
    if not isinstance(values, Mapping):
        raise PTQ4VMError(f"Expected the keys {', '.join(known)} in {place}, got {values!r}.")
    for key in values:
        if key not in known:
            raise PTQ4VMError(f"Unknown key {key} in {place}. Its keys are {', '.join(known)}.")


def _find_file(name: str, folder: Path) -> str:
    """Return the path of a fit file: next to the recipe, or else a shipped one."""
    path = find_shipped(name, folder) or folder / Path(name).expanduser()
    if not path.is_file():
        raise PTQ4VMError(f"There is no fit file {path}. Name one such as fit/biq_w8a8.yaml.")
    return str(path)
