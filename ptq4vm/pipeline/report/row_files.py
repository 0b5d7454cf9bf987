"""Files of a run's rows: scores by frame, losses, speeds and errors of layers."""

import csv
import math
import re
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from ptq4vm.errors import PTQ4VMError
from ptq4vm.migrations.formats import upgrade
from ptq4vm.results.rows import FLOAT, START, is_timing, read_speeds
from ptq4vm.results.run_folder import METRICS, SPEED, RunFolder
from ptq4vm.results.run_folder import values_by_frame as values_by_frame
from ptq4vm.utils.files import parse_number, parsed, read_json

if TYPE_CHECKING:  # run folders are listed without torch
    from ptq4vm.types import Speed


class RowFiles(NamedTuple):
    """Table row and the location of its files."""

    title: str
    bits: str
    """Bits of the row; empty for the float network."""
    stem: Path
    """Path of the row's files without suffix; also the folder of its fit log."""


class Losses(NamedTuple):
    """Losses from the log of one fit."""

    row: RowFiles
    nearest: dict[int, float]
    """Block reconstruction loss by block, before learning, with rounding to nearest."""
    hard: dict[int, float]
    """Block reconstruction loss by block, after learning."""
    loss: list[float]
    """Losses of global calibration, in the order of the logged steps."""
    retraining: dict[str, list[float]]
    """Losses of each retrained part, in the order of the logged steps."""


def row_files(run: RunFolder) -> list[RowFiles]:
    """Locate the files of each row of the run's table, in the table's order.

    Raises:
        PTQ4VMError: a row's bits or method don't belong to the run.
    """
    files = []
    for row in run.rows:
        is_listed = row.plan in run.bits and (row.method in run.methods or row is run.start)
        if not is_listed and row.method != FLOAT:
            raise PTQ4VMError(
                f"{run.folder / METRICS} is damaged: the run has no row {row.name!r}. Remove the "
                "file, and rerun `ptq4vm quantize`."
            )
        files.append(RowFiles(row.name, row.plan, run.row_path(row)))
    return files


def read_losses(row: RowFiles) -> Losses | None:
    """Read the CSV logs of all starts of a fit; None if nothing was logged.

    Raises:
        PTQ4VMError: a log is damaged.
    """
    from ptq4vm.video.images import natural_key

    losses = Losses(row, {}, {}, [], {})
    logs = list(row.stem.glob("version_*/metrics.csv"))  # of a row of `quantize`
    if row.stem.name != START:
        logs += row.stem.parent.glob("metrics.csv")  # of a fit
    for path in sorted(logs, key=lambda log: natural_key(log.parent)):
        try:
            with path.open(newline="") as file:
                for line in csv.DictReader(file):
                    _add_losses(line, losses)
        except (OSError, csv.Error, KeyError, OverflowError, TypeError, ValueError) as error:
            raise PTQ4VMError(
                f"{path} is damaged ({error!r}). Remove it: only a chart of the report needs it."
            ) from error
    for curve in (losses.loss, *losses.retraining.values()):
        curve[:] = filter(math.isfinite, curve)
    return losses if losses.hard or losses.loss or losses.retraining else None


def _add_losses(line: dict[str, str], losses: Losses) -> None:
    if line.get("biq/block"):
        block = int(parse_number(line["biq/block"]))
        losses.hard[block] = parse_number(line["biq/hard"])
        # A fit that resumes within a block lacks it. If it equals the result, it tells nothing.
        if line.get("biq/nearest") and line["biq/nearest"] != line["biq/hard"]:
            losses.nearest[block] = parse_number(line["biq/nearest"])
    if line.get("gac/loss"):
        losses.loss.append(parse_number(line["gac/loss"]))
    for name, value in line.items():
        if value and (part := re.fullmatch(r"retrain/(\w+)/loss", name)):
            losses.retraining.setdefault(part[1], []).append(parse_number(value))


def read_timings(run: RunFolder) -> dict[str, list[Speed]]:
    """Read the results of `ptq4vm benchmark --json` in the run folder, by file and frame size."""
    timings = {}
    for path in sorted(run.folder.glob("*.json")):
        content = read_json(path)
        if isinstance(content.get("rows"), list) and is_timing(upgrade("results", content, path)):
            meta = content.get("meta")
            size = meta.get("size", "") if isinstance(meta, dict) else ""
            timings[f"{path.name}, frames of {size}"] = read_speeds(path)
    return timings


def read_latencies(run: RunFolder) -> list[Speed]:
    """Read the speeds in a run's ``speed.json``; empty if they weren't measured."""
    path = run.folder / SPEED
    return read_speeds(path) if path.is_file() else []


def read_sensitivity(run: RunFolder) -> dict[str, dict[str, float]]:
    """Read the sensitivity, MAD ×10³ to float, by layer and bits; empty if not measured."""
    from ptq4vm.pipeline.sensitivity import SensitivityFile

    for path in (run.folder / "sensitivity.json", run.folder / "auto" / "sensitivity.json"):
        if path.is_file():
            stored = upgrade("sensitivity", read_json(path), path)
            content = parsed(stored, SensitivityFile, "a sensitivity file", path, "Remove it.")
            return {
                layer["name"]: {bits: error["mad"] for bits, error in layer["errors"].items()}
                for layer in content["layers"]
            }
    return {}
