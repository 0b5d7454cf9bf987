"""The folder of a run of `quantize`: its fits, and the results that are made from them.

* ``fits.json``: the index, a :class:`RunIndex`
* ``BITS/ROW/``: the fits of a row, as ``ptq4vm fit`` writes them
* ``BITS/quantized.safetensors``: a copy of the last row's model
* ``BITS/model.onnx``, ``BITS/verdict.json``, ``speed.json``: its exports, scores and speed
"""

from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

from ptq4vm.errors import PTQ4VMError
from ptq4vm.migrations.formats import NUMBER, latest, read_stored
from ptq4vm.model_files import FITS, RECORD, newest_first
from ptq4vm.results.run_folder import RunFolder, find_runs, is_run, read_run, require_finished
from ptq4vm.utils.files import parsed, write_json


@dataclass(frozen=True)
class RunIndex:
    """What a run consists of. All paths are relative to its folder."""

    rows: dict[str, list[str]]
    """Names of the rows, by bits."""
    fits: dict[str, dict[str, str]] = field(default_factory=dict)
    """Folder of each row's fit, by bits and name; empty until all have finished.

    Bits that a limit has made unnecessary are missing.
    """
    exported: dict[str, str] = field(default_factory=dict)
    """Exported model by bits; empty until the export has succeeded."""
    size: tuple[int, int] | None = None
    """Height and width of the frames for which speed was measured."""


def write_index(folder: Path, index: RunIndex) -> None:
    """Write the index of a run."""
    write_json(folder / FITS, {NUMBER: latest("fits"), **asdict(index)})


def read_index(folder: Path) -> RunIndex:
    """Read the index of a run.

    Raises:
        PTQ4VMError: The file is damaged.
    """
    path, expected, remedy = folder / FITS, "the fits of a run", "Remove it, and quantize again."
    content = read_stored("fits", path, dict[str, object], expected, remedy)
    content.pop(NUMBER)
    index: RunIndex = parsed(content, RunIndex, expected, path, remedy)
    if not all(name.isidentifier() for name in (*index.rows, *index.fits)):  # they name folders
        raise PTQ4VMError(f"{path} is damaged: it has invalid bits. {remedy}")
    return index


def run_of(fit: Path) -> Path | None:
    """Return the run of `quantize` that a fit is a row of; None if there is none."""
    return next((above for above in fit.absolute().parents if (above / FITS).is_file()), None)


def find_fits(folder: Path) -> list[Path]:
    """Return the runs and fits below a folder. A run of `quantize` has one for each row, in order.

    A row that was fitted again also has discarded fits, which no table may count.
    """
    by_run: dict[Path, list[Path]] = {}
    for fit in find_runs(folder):
        by_run.setdefault(run_of(fit) or fit, []).append(fit)
    found = []
    for run, fits in by_run.items():
        found += _one_for_each_row(run, fits) if (run / FITS).is_file() else fits
    return found


def _one_for_each_row(run: Path, fits: Sequence[Path]) -> list[Path]:
    index = read_index(run)
    named = {run / fit for of_bits in index.fits.values() for fit in of_bits.values()}
    newest = [record.parent for record in newest_first(fit / RECORD for fit in fits)]
    by_row: dict[tuple[str, ...], Path] = {}
    for fit in sorted(newest, key=lambda fit: fit.absolute() not in named):
        by_row.setdefault(fit.absolute().relative_to(run).parts[:2], fit)
    order = [(bits.lower(), name) for bits, names in index.rows.items() for name in names]
    ranks = {row: order.index(row) if row in order else -1 for row in by_row}  # slim rows first
    return [by_row[row] for row in sorted(by_row, key=lambda row: (ranks[row], row))]


def read_runs(folders: Sequence[Path]) -> tuple[list[RunFolder], list[RunFolder]]:
    """Read the given run folders. Any other folder is searched for the runs below it.

    Returns:
        The runs to use, without duplicates, and the discovered runs that have no scores.
    """
    chosen: dict[Path, RunFolder] = {}
    others = []
    for folder in folders:
        below = [] if is_run(folder) else [read_run(path) for path in find_fits(folder)]
        finished = [run for run in below if run.rows]
        others += [run for run in below if not run.rows]
        # If no run is finished, return one anyway, so that the caller can report why.
        for run in finished or below[-1:] or [read_run(folder)]:
            chosen.setdefault(run.folder.resolve(), run)
    return list(chosen.values()), others


def find_finished(folder: Path) -> RunFolder:
    """Read a run, or the last finished fit below a folder."""
    if not (folder / FITS).is_file():
        fits, _ = read_runs([folder])
        folder = max(fits, key=lambda fit: fit.record.get("finished") or "").folder
    return read_finished_run(folder)


def read_finished_run(folder: Path) -> RunFolder:
    """Read a run of `quantize` or a fit, with one table of all its rows.

    Raises:
        PTQ4VMError: It is unfinished or damaged.
    """
    if not (folder / FITS).is_file():
        return _read_finished_fit(folder)
    index = read_index(folder)
    if not index.fits or not all(index.fits.values()):
        raise PTQ4VMError(
            f"The run in {folder} is not finished. To resume it, rerun its `ptq4vm quantize`."
        )
    fits, rows = {}, []
    for bits, places in index.fits.items():
        for name, place in places.items():
            last = fits[bits, name] = _read_finished_fit(folder / place)
            (row,) = last.final.values()
            rows.append(row._replace(name=name, method=name, plan=bits))
    settings = {key: value for key, value in last.settings.items() if key != "fit"}
    settings |= {
        "bits": list(index.fits),
        "rows": {row.method: {"title": row.name} for row in rows},
    }
    record = {**last.record, "exported": index.exported, "planned_bits": [*index.rows]}
    if index.exported:
        record["size"] = index.size
    else:
        record["not_exported"] = "rerun the command with --export true to measure it"
    return RunFolder(
        folder, settings, record, (last.rows[0], *rows), last.noise, last.coverage, fits
    )


def _read_finished_fit(folder: Path) -> RunFolder:
    fit = read_run(folder)
    require_finished(fit)
    return fit
