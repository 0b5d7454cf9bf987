"""Results of models: scores, rows of a table and speeds, and their JSON files."""

import json
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Self, TypedDict

from ptq4vm.errors import PTQ4VMError
from ptq4vm.migrations.formats import NUMBER, read_stored
from ptq4vm.model_files import megabytes
from ptq4vm.utils.files import parsed, write_json

if TYPE_CHECKING:  # results are read without torch
    from ptq4vm.graph import NetworkCost
    from ptq4vm.types import NetworkFacts, Speed

FORMAT_VERSION = 2
"""Format of tables and of scores."""
FLOAT = "float"
"""Method of the reference row."""
START = "start"
"""Method of the row of the model that a fit started from."""
_ORDER = ("mad", "mse", "grad", "conn", "dtssd")
"""Metrics against the true alpha, in the order of tables."""


class Fidelity(NamedTuple):
    """Distance of a network's mattes to the float network's; None where a file has no number."""

    mad: float | None
    """Mean absolute difference of alpha, ×10³."""
    dtssd: float | None
    """Difference of alpha's changes between frames, ×10²."""


class Cost(NamedTuple):
    """Cost of a network and of its quantization; None where unknown."""

    size_mb: float | None = None
    """Size of the model's file in 10⁶ bytes. A float model without one counts 4 bytes a weight."""
    bit_operations: float | None = None
    """Σ MACs × weight bits × activation bits for one frame."""
    effective_flops: float | None = None
    """Σ MACs × 2 W A / (W + A) / 32 for one frame, as arXiv 2506.10840 counts."""
    peak_gb: float | None = None
    """Peak memory of the fit in 10⁹ bytes."""
    minutes: float | None = None
    """Time of the fit."""

    @classmethod
    def of(
        cls, network: NetworkCost | NetworkFacts, file: Path | None = None, **usage: float | None
    ) -> Self:
        """Return the cost of a network, whose operations are in 10⁹, of its file and of its fit."""
        flops = network.effective_flops
        return cls(
            size_mb=network.size_mb if file is None else megabytes(file),
            bit_operations=network.bit_operations * 1e9,
            effective_flops=None if flops is None else flops * 1e9,
            **usage,
        )


class ResultRow(NamedTuple):
    """Measured results of one network."""

    name: str
    """Title in the table."""
    bits: str
    """Bits of weights and activations, e.g. ``W4A8``."""
    placement: str
    """Placement of the quantizers; empty for the float network."""
    metrics: Mapping[str, float | None]
    """Metrics against the true alpha by name; lower is better, and all are optional, or None.

    ``mad`` (×10³), ``mse`` (×10³), ``grad``, ``conn`` and ``dtssd`` (×10²).
    """
    cost: Cost = Cost()
    fidelity: Fidelity | None = None
    """Distance to the float network on the evaluation clips."""
    held_out: Fidelity | None = None
    """Distance to the float network on held-out people."""
    method: str = ""
    """Key of the method, which names the row's files; :data:`FLOAT` for the float network."""
    plan: str = ""
    """Entry of the run's ``bits`` that the row belongs to; empty for the float network."""
    noise_ratio: float | None = None
    """Difference in multiples of camera noise. Not stored: it follows from the values by frame."""
    held_out_noise_ratio: float | None = None
    """The same on held-out people."""
    worst_noise_ratio: float | None = None
    """Largest such difference of an evaluation clip."""
    held_out_worst_noise_ratio: float | None = None
    """The same among the held-out people."""

    def numbers(self) -> dict[str, float]:
        """Return the known scores by their logged names, the costs and the multiples of noise."""
        ratios = {name: x for name, x in self._asdict().items() if name.endswith("noise_ratio")}
        numbers = {**dict(scores_of(self).logged()), **self.cost._asdict(), **ratios}
        return {name: value for name, value in numbers.items() if value is not None}


def fidelity_of(metrics: Mapping[str, float]) -> Fidelity | None:
    """Return ``mad_to_float`` and ``dtssd_to_float`` out of logged metrics; None without them."""
    if "mad_to_float" not in metrics:
        return None
    return Fidelity(metrics["mad_to_float"], metrics["dtssd_to_float"])


def truth_metrics(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return the logged metrics that compare with the true alpha."""
    return {name: value for name, value in metrics.items() if not name.endswith("_to_float")}


def write_metrics(path: str | Path, rows: Sequence[ResultRow], meta: Mapping[str, Any]) -> None:
    """Write ``{"meta": …, "rows": [{"name": …, "bits": …, …}, …]}`` as JSON, atomically.

    Args:
        path: file to write.
        rows: results, written without rounding. NaN and infinity become null, as JSON lacks them.
        meta: conditions of the measurement: seed, data, versions; plain values, paths and
            one-element tensors or arrays.

    Raises:
        PTQ4VMError: the file can't be written.
        TypeError: a value has no JSON form.
    """
    write_results(Path(path), [row_values(row) for row in rows], meta)


def write_results(path: Path, rows: Sequence[Mapping[str, Any]], meta: Mapping[str, Any]) -> None:
    """Write rows of any kind as :func:`write_metrics` does."""
    text = json.dumps(
        {"format_version": FORMAT_VERSION, "meta": meta, "rows": rows}, default=_plain_value
    )
    # parse_constant is called for NaN and infinity.
    content = json.loads(text, parse_constant=lambda _: None)
    write_json(path, content, ensure_ascii=False)


def _plain_value(value: Any) -> Any:
    """Convert what :func:`json.dumps` doesn't know: a path, or a one-element tensor or array."""
    return value.item() if hasattr(value, "item") else os.fspath(value)


def row_values(row: ResultRow | Scores) -> dict[str, Any]:
    """Return a row or scores as nested dictionaries."""
    return {
        name: value._asdict() if isinstance(value, Cost | Fidelity) else value
        for name, value in row._asdict().items()
        if not name.endswith("noise_ratio")
    }


class _Table(TypedDict):
    rows: list[dict[str, Any]]


def read_rows(path: Path, settings: Mapping[str, Any] | None = None) -> tuple[ResultRow, ...]:
    """Read the rows of a file written by :func:`write_metrics`.

    Args:
        path: JSON file.
        settings: settings of the run that the file belongs to, if any. In files of the first
            release, they tell the method of each row.

    Raises:
        PTQ4VMError: the file has other content.
    """
    expected = "rows of results"
    content = read_stored("results", path, _Table, expected, settings=settings)
    rows = []
    for row in content["rows"]:
        rows.append({key: row[key] for key in ResultRow._fields if key in row})
    return parsed(rows, tuple[ResultRow, ...], expected, path, "Remove it.")  # type: ignore[no-any-return]


# ---- speeds --------------------------------------------------------------------------------------


def write_speeds(path: str | Path, speeds: Sequence[Speed], meta: Mapping[str, Any]) -> None:
    """Write ``{"meta": …, "rows": [{"model": …, "median_ms": …, …}, …]}`` as JSON, atomically.

    Raises:
        PTQ4VMError: the file can't be written.
    """
    write_results(Path(path), [asdict(speed) for speed in speeds], meta)


def is_timing(content: Any) -> bool:
    """Return whether the content of a JSON file seems to be of :func:`write_speeds`."""
    rows = content.get("rows") if isinstance(content, dict) else None
    return isinstance(rows, list) and any(isinstance(row, dict) and "fps" in row for row in rows)


def read_speeds(path: Path) -> list[Speed]:
    """Read a file written by :func:`write_speeds`.

    Raises:
        PTQ4VMError: the file has other content.
    """
    from ptq4vm.types import Speed

    expected = "results of a benchmark"
    content = read_stored("results", path, _Table, expected)
    return parsed(content["rows"], list[Speed], expected, path, "Remove it.")  # type: ignore[no-any-return]


# ---- scores of one network -----------------------------------------------------------------------


class Scores(NamedTuple):
    """Scores of one network."""

    metrics: Mapping[str, float | None]
    """Metrics against the true alpha by name."""
    fidelity: Fidelity | None
    """Distance to the float network on the evaluation clips."""
    held_out: Fidelity | None
    """Distance to the float network on held-out people."""

    def logged(self) -> Iterable[tuple[str, float]]:
        """Return the name and the value of each number, for loggers and tables."""
        usual = {name: self.metrics[name] for name in _ORDER if name in self.metrics}
        values = {**usual, **self.metrics}
        if self.fidelity is not None:
            values["mad_to_float"] = self.fidelity.mad
            values["dtssd_to_float"] = self.fidelity.dtssd
        if self.held_out is not None:
            values["held_out_mad"] = self.held_out.mad
            values["held_out_dtssd"] = self.held_out.dtssd
        return [(name, value) for name, value in values.items() if value is not None]


def scores_of(row: ResultRow) -> Scores:
    """Return the scores of a row."""
    return Scores(row.metrics, row.fidelity, row.held_out)


def write_scores(path: Path, scores: Scores, network: str) -> None:
    """Write scores with the checksum of the network.

    Raises:
        PTQ4VMError: The file can't be written.
    """
    content = {"format_version": FORMAT_VERSION, "network": network, **row_values(scores)}
    write_json(path, content, sort_keys=True)


def read_scores(path: Path, network: str | None = None) -> Scores:
    """Read scores.

    Args:
        path: File of :func:`write_scores`.
        network: Expected checksum of the network; None for any network.

    Raises:
        PTQ4VMError: The file is damaged, or the scores belong to another network.
    """
    expected = "the scores of a network"
    remedy = "Remove the file, and the network is scored again."
    content = read_stored("scores", path, dict[str, Any], expected, remedy)
    measured = content.pop("network", None)
    if network is not None and measured not in (None, network):
        raise PTQ4VMError(
            f"{path} has the scores of another model: a file of this run was replaced. Put it "
            f"back, or remove {path} to score the model again."
        )
    content.pop(NUMBER)
    return parsed(content, Scores, expected, path, remedy)  # type: ignore[no-any-return]
