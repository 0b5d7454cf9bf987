"""Folders of fits, and of runs of ``ptq4vm quantize`` up to 0.10: their files, and their reader.

* ``run.json``: provenance (versions, code, seed, weights, times), and the settings of a fit
* ``metrics.json``: the result table, written once the fit is finished
* ``noise.json``: scores of the float network on frames with camera noise
* ``ROW.frames.json``: a row's MAD and dtSSD by frame, ``{clip: {metric: [...]}}``
* ``ROW.held_out.frames.json``: the same for held-out people
* ``source/``: the user's Python files, if the fit has a class or a network of the user's
* ``data.csv``: the role of each file of the data
* ``calibration.jpg``: first frames of the calibration set
* ``verdict.json``, ``judged.json``: the verdicts on exported files, and what ``release`` gave them
* ``sensitivity.json``, ``auto/sensitivity.json``: errors of layers quantized alone
* any other ``.json`` with timings by ``ptq4vm benchmark --json``

An old run has its settings in ``settings.json``, and the files of its rows in a folder for each of
its bits. For today's runs, see :mod:`ptq4vm.results.run_index`.
"""

import csv
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NotRequired, TypedDict

from ptq4vm.errors import PTQ4VMError
from ptq4vm.migrations.formats import read_stored, upgrade
from ptq4vm.model_files import FINAL_CHECKPOINT, RECORD, SLIM_CHECKPOINT, megabytes
from ptq4vm.results.camera_noise import noise_ratio, worst_first
from ptq4vm.results.cells import unescape_csv
from ptq4vm.results.coverage import SCORED, read_coverage
from ptq4vm.results.rows import START, ResultRow, Scores, read_rows, read_scores
from ptq4vm.results.verdict import Verdict, leading_verdict, read_verdicts
from ptq4vm.settings.frames import MaskUse
from ptq4vm.settings.scoring import Coverage
from ptq4vm.utils.files import parsed, read_json, validate
from ptq4vm.utils.walk import find_below

SETTINGS = "settings.json"
METRICS = "metrics.json"
NOISE = "noise.json"
FRAMES = ".frames.json"
HELD_OUT_FRAMES = ".held_out.frames.json"
ROLES = "data.csv"
SHEET = "calibration.jpg"
SOURCE = "source"
SPEED = "speed.json"
GPU = "gpu"
"""Name of the float model on the GPU among the speeds; it has no folder."""
FIT_TITLE = "rows.fit.title"
"""Setting of a fit that names its folder, and says nothing about its result."""
EVALUATION = "evaluate"
"""Name of the phase in the settings of a result that `ptq4vm evaluate` has written."""
CODE_ORIGIN = "code_origin"
"""Key in ``settings.json`` for the files of custom classes, and the last job that ran them."""


class _Data(TypedDict):
    root: str
    size: tuple[int, int]
    evaluation: str | None
    eval_clips: int | None
    eval_frames: int | None


class _Titled(TypedDict):
    title: str


class _Settings(TypedDict):
    target: NotRequired[str | None]
    network: str
    weights: str | None
    downsample_ratio: float
    bits: list[str]
    rows: dict[str, _Titled]
    data: _Data


class Git(TypedDict):
    """The checkout of ptq4vm that ran."""

    revision: str
    changed: bool


class _Start(TypedDict):
    time: str
    command: NotRequired[str]
    git: NotRequired[Git | None]
    machine: NotRequired[str]
    versions: NotRequired[dict[str, str]]
    custom_modules: NotRequired[dict[str, str]]


class Record(TypedDict, total=False):
    """Provenance of a run: the keys that are read again."""

    starts: list[_Start]
    finished: str | None
    exported: dict[str, str]
    """Exported quantized model by bits, relative to the run folder."""
    size: list[int]
    """Height and width of the frames for which speed was measured."""
    not_exported: str
    """Why there is no exported model."""
    qconfig: dict[str, Any]
    """Quantization settings of the result, as the target has changed them."""
    settings: dict[str, Any]
    """Settings of a Lightning fit."""
    start_experiment: str | None
    """Hash of the settings, without the seed, that made the model from which a fit starts."""
    start: dict[str, Any] | None
    """That model: its file ``model``, its ``seed``, those ``settings``, and its own ``start``."""
    model: str
    """File that a fit has written."""
    target: str | None
    """Runtime that a fit, or the model that it started from, was calibrated for."""
    fixed_size: list[int] | None
    """Height and width of the frames, if the network takes no others."""
    mask: MaskUse | None
    """Which frames need a mask, if the network takes one."""
    chosen: dict[str, Any]
    """Values that a fit has chosen for the settings that were left out."""
    better_start: str
    """In fits up to 0.10: the model that a fit started from, if that is clearly closer to float."""
    kept_start: bool
    """Whether a fit's model file holds its start, which was closer to float than the last step."""
    result_rows: dict[str, str]
    """Key of the row whose model is a run's result, by bits. Without it, that is the last row."""
    changes: dict[str, dict[str, Any]]
    """Fields of ``ClipChange`` for each set of clips, if a fit started from a quantized model."""
    slurm_job: str | None
    options: dict[str, Any] | None
    """The user's settings and the shipped files, by which a command finds its checkpoints."""
    sweep_trial: str | None
    """ID of the trial of a W&B sweep, which the fits of that trial share."""
    calibration_files: str
    """Fingerprint of the files that calibration draws from, wherever they are."""
    files: str
    """Fingerprint of all files that are calibrated on or scored."""
    scored_clips: str
    """Fingerprint of the evaluation clips, as they were scored."""
    held_out_clips: str
    """Fingerprint of the held-out people that were scored in addition."""
    scored: dict[str, Any]
    """What the scores in a run folder of `quantize` cover, as in its ``metrics.json``."""
    seed: int
    wandb_run: str | None
    """ID of the run in Weights & Biases, which a resumed job continues."""
    wandb_logged: dict[str, str | None]
    """What W&B has got of a fit, each with the folder of its run if that is offline."""
    labels: dict[str, str]
    """A fit's ``row`` and ``bits``, by which a tracker can group the seeds of a study."""
    code_edited: bool
    """Whether a file of the user's changed while the process of the fit was running."""
    weights_checksum: str
    trainer: dict[str, Any]
    stated: list[str]
    """Paths of the settings that the user has given."""


@dataclass(frozen=True)
class RunFolder:
    """One run of ``ptq4vm quantize``, or one Lightning fit."""

    folder: Path
    settings: Mapping[str, Any]
    record: Mapping[str, Any]
    """Provenance; empty for runs of versions without it."""
    rows: tuple[ResultRow, ...]
    """Result table; empty if the run isn't finished."""
    noise: Scores | None = None
    """How far camera noise moves the float network's alpha; None if it wasn't measured."""
    coverage: Mapping[str, Coverage] = field(default_factory=dict)
    """What the scores cover, by the keys of :mod:`ptq4vm.results.coverage`."""
    fits: Mapping[tuple[str, str], RunFolder] = field(default_factory=dict)
    """The fit of each row by bits and name, in a run that consists of fit folders."""

    @property
    def name(self) -> str:
        """Name of the folder; of a fit, ``NAME/version_N``, as in ``NAME/lightning_logs``.

        Scores of `evaluate` have the name of their JSON file, or of one of its exported files.
        """
        if self.is_evaluation:
            return str(self.settings["rows"]["fit"]["title"])
        folder = self.folder.resolve()
        if not self.is_fit or not folder.name.startswith("version_"):
            return folder.name
        return f"{self.settings['rows']['fit']['title']}/{folder.name}"

    @property
    def is_fit(self) -> bool:
        """Whether this is a Lightning fit."""
        return "fit" in self.settings

    @property
    def phase(self) -> str | None:
        """Name of a fit's class; None for a run of `quantize`."""
        return self.settings.get("fit", {}).get("phase")  # type: ignore[no-any-return]

    @property
    def is_evaluation(self) -> bool:
        """Whether these are only scores, from a file of `ptq4vm evaluate`."""
        return self.phase == EVALUATION

    @property
    def effective_settings(self) -> dict[str, Any]:
        """The settings, with those of quantization as the target has completed them."""
        settings = dict(self.settings)
        settings.pop(CODE_ORIGIN, None)
        if "qconfig" in self.record:
            settings["qconfig"] = self.record["qconfig"]
        if not self.is_fit and (processes := count_processes(self.folder)) > 1:
            settings["processes"] = processes  # each adds a batch to every step
        return settings

    @property
    def bits(self) -> list[str]:
        """Bits in the order of the settings; the folder of each is its name in lower case."""
        return list(self.settings["bits"])

    @property
    def has_several_bits(self) -> bool:
        """Whether the run was asked for several bits, even if the first have passed its limit."""
        return len(self.record.get("planned_bits", self.bits)) > 1

    @property
    def target(self) -> str | None:
        """Runtime that the model was calibrated for; None without one, or if it isn't recorded."""
        return self.record.get("target") or self.settings.get("target")

    @property
    def methods(self) -> list[str]:
        """Keys of the methods, in the order of the table."""
        return list(self.settings["rows"])

    @property
    def start(self) -> ResultRow | None:
        """Row of the model that a fit started from; None if the fit hasn't stored one."""
        return next((row for row in self.rows if self.is_fit and row.method == START), None)

    @property
    def final(self) -> dict[str, ResultRow]:
        """Row of the resulting model for each of the bits: the last, unless its start is better."""
        if self.record.get("kept_start") and self.start is not None:
            return {self.start.plan: self.start}
        chosen = self.record.get("result_rows", {})
        rows = [row for row in self.rows if row.plan]
        return {row.plan: row for row in rows if chosen.get(row.plan, row.method) == row.method}

    @property
    def when(self) -> str:
        """Time of the end, or of the last start, as ``YYYY-MM-DD HH:MM`` in UTC."""
        time = self.record.get("finished")
        if time is None and self.record.get("starts"):
            time = self.record["starts"][-1]["time"]
        if time is None:
            changed = (self.folder / (METRICS if self.rows else SETTINGS)).stat().st_mtime
            time = datetime.fromtimestamp(changed, UTC).isoformat()
        date, _, clock = time.partition("T")
        return f"{date} {clock[:5]}"

    def checkpoint(self, bits: str) -> Path:
        """Return the file of the final model with these bits."""
        if not self.is_fit:
            return self.folder / bits.lower() / FINAL_CHECKPOINT
        usual = self.folder / (SLIM_CHECKPOINT if bits == "W32A32" else FINAL_CHECKPOINT)
        return usual if usual.is_file() else Path(self.record.get("model", usual))

    def locate(self, path: str) -> Path:
        """Return where a path of the settings is now, if it has moved along with the run."""
        fit = [self, *self.fits.values()][-1]
        model = Path(fit.record.get("model", ""))
        if not model.is_absolute() or not (fit.folder / model.name).is_file():
            return Path(path)
        with suppress(ValueError):  # on another drive
            relative = os.path.relpath(path, model.parent)
            if (moved := (fit.folder.resolve() / relative).resolve()).exists():
                return moved
        return Path(path)

    @property
    def data_root(self) -> Path:
        """Folder of the run's clips."""
        return self.locate(self.settings["data"]["root"])

    def files_folder(self, bits: str) -> Path:
        """Return the folder with the exported files of these bits, and the verdicts on them."""
        return self.folder if self.is_fit else self.folder / bits.lower()

    def verdicts(self, bits: str) -> list[Verdict]:
        """Return the verdicts on the exported files of the final model with these bits."""
        return read_verdicts(self.files_folder(bits))

    def released(self, bits: str) -> list[Verdict]:
        """Return the verdicts on the files that the last release asked for."""
        return [verdict for verdict in self.verdicts(bits) if verdict.is_released]

    @property
    def smallest_passing(self) -> str | None:
        """The bits with the smallest files that all pass; None without a limit, or if none do."""
        sizes = {}
        for bits in self.bits:
            limited = [each for each in self.released(bits) if each.passed is not None]
            if limited and all(each.passed for each in limited):
                sizes[bits] = sum(each.size_mb or 0.0 for each in limited)
        return min(sizes, key=sizes.__getitem__, default=None)

    @property
    def passed(self) -> bool | None:
        """Whether the files of some bits all pass; None without a limit."""
        released = [verdict for bits in self.bits for verdict in self.released(bits)]
        has_limit = any(verdict.passed is not None for verdict in released)
        return self.smallest_passing is not None if has_limit else None

    @property
    def best_bits(self) -> str:
        """The smallest bits that pass; or else those closest to passing; or else the first."""
        excesses = {}
        for bits in self.bits:
            if (verdict := leading_verdict(self.verdicts(bits))) and verdict.passed is False:
                excesses[bits] = verdict.excess
        closest = min(excesses, key=excesses.__getitem__, default=self.bits[0])
        return self.smallest_passing or closest

    def named_verdicts(self, bits: str) -> list[Verdict]:
        """Return :meth:`verdicts`, with the files named relative to the folder."""
        prefix = "" if self.is_fit else f"{bits.lower()}/"
        return [replace(each, file=prefix + each.file) for each in self.verdicts(bits)]

    def all_verdicts(self) -> list[Verdict]:
        """Return the verdicts on all exported files, named relative to the folder."""
        return [verdict for bits in self.bits for verdict in self.named_verdicts(bits)]

    def fit_of(self, row: ResultRow) -> RunFolder:
        """Return the folder that has the scores and the record of a row."""
        return self.fits.get((row.plan, row.method), self)

    def noise_path(self, row: ResultRow) -> Path:
        """Return the file of the camera noise against which a row was scored."""
        return self.fit_of(row).folder / NOISE

    def row_path(self, row: ResultRow) -> Path:
        """Return the path of a row's files without suffix."""
        if (fit := self.fit_of(row)) is not self:
            return fit.row_path(fit.final[fit.bits[0]])
        return self.folder / ("" if self.is_fit else row.plan.lower()) / row.method


def read_run(folder: str | Path) -> RunFolder:
    """Read a run folder.

    Raises:
        PTQ4VMError: the folder isn't a run folder, or one of its files is damaged.
    """
    folder = Path(folder)
    if not is_run(folder):
        raise PTQ4VMError(
            f"{folder} is not a run folder: it has no {RECORD}. Name a folder that "
            "`ptq4vm quantize` or `ptq4vm fit` wrote."
        )
    settings = read_run_settings(folder)
    # Bits and rows name folders and files.
    names = [*settings["bits"], *settings["rows"]]
    invalid = [name for name in names if not name.isidentifier()]
    if invalid or not settings["bits"]:
        problem = f"{invalid[0]!r} among its bits and rows" if invalid else "no bits"
        raise PTQ4VMError(f"{folder / SETTINGS} is damaged: it has {problem}. Quantize again.")
    table = read_rows(folder / METRICS, settings) if (folder / METRICS).is_file() else ()
    noise = read_scores(folder / NOISE) if (folder / NOISE).is_file() else None
    run = RunFolder(folder, settings, read_record(folder), table, noise)
    rows = [with_noise_ratios(row, run.row_path(row), folder / NOISE) for row in table]
    rows = [_with_file_size(row, run) for row in rows]
    return replace(run, rows=tuple(rows), coverage=_find_coverage(run) if rows else {})


def _with_file_size(row: ResultRow, run: RunFolder) -> ResultRow:
    """Return a row with the size of its model file. Versions up to 0.10 stored bits × weights."""
    file = run.checkpoint(row.plan) if run.is_fit else Path(f"{run.row_path(row)}.safetensors")
    if not row.plan or not file.is_file():
        return row
    return row._replace(cost=row.cost._replace(size_mb=megabytes(file)))


def _find_coverage(run: RunFolder) -> dict[str, Coverage]:
    """Read what a run's scores cover. Versions up to 0.8 left only the values by frame."""
    meta = read_json(run.folder / METRICS).get("meta")
    if isinstance(meta, dict) and SCORED in meta:
        return read_coverage(meta, run.folder / METRICS)
    clips = values_by_frame(run.folder / NOISE)
    frames = sum(len(curves.get("mad_to_float", ())) for curves in clips.values())
    name = run.settings["data"]["evaluation"] or "the evaluation clips"
    ratios = (run.settings["downsample_ratio"],)
    return {SCORED: Coverage(name, len(clips), frames, ratios=ratios)} if frames else {}


def with_noise_ratios(row: ResultRow, path: Path, noise: Path) -> ResultRow:
    """Return a row with its difference in multiples of camera noise, from the files of both."""
    if not row.plan.isidentifier() or not row.method.isidentifier():  # the float model
        return row
    ratios: dict[str, Any] = {}
    for prefix, suffix in (("", FRAMES), ("held_out_", HELD_OUT_FRAMES)):
        errors, by_noise = values_by_frame(path, suffix), values_by_frame(noise, suffix)
        worst = max(worst_first(errors, by_noise).values(), default=0.0)
        ratios[f"{prefix}noise_ratio"] = noise_ratio(errors, by_noise)
        ratios[f"{prefix}worst_noise_ratio"] = worst or None
    return row._replace(**ratios)


def values_by_frame(path: Path, suffix: str = FRAMES) -> dict[str, dict[str, list[float]]]:
    """Read the per-frame values of a row, {clip: {metric: values}}; empty if they aren't stored.

    Args:
        path: path of the row's files, with any suffix or none.
        suffix: suffix of the file to read.
    """
    file = path.with_suffix(suffix)
    if not file.is_file():
        return {}
    form = dict[str, dict[str, list[float]]]
    return parsed(read_json(file), form, "numbers by clip and metric", file, "Remove it.")  # type: ignore[no-any-return]


def read_calibration_files(folder: Path, root: Path | None = None) -> set[Path]:
    """Return the files and folders of frames that a run could calibrate on, as absolute paths.

    ``root`` replaces the folder of clips that the run has stored.
    """
    if not (folder / ROLES).is_file():
        return set()
    data = read_run_settings(folder)["data"]
    root = root or Path(data["root"])
    with (folder / ROLES).open(encoding="utf-8", newline="") as file:
        names = [row["file"] for row in csv.DictReader(file) if row["role"] == "calibration"]
    if not root.is_dir():
        return {root}
    bases = [root, *other_bases(data)]
    return {base / unescape_csv(name) for base in bases for name in names}


def other_bases(data: Mapping[str, Any]) -> list[Path]:
    """Return the parents of the folders that a run's data settings name outside of its root."""
    values = [data["evaluation"]]
    for source in data.get("sources", ()):
        values += source.values() if isinstance(source, dict) else ()
    root = Path(data["root"])
    paths = [root / value for value in values if isinstance(value, str)]
    return [path.parent for path in paths if not path.is_relative_to(root)]


def is_run(folder: Path) -> bool:
    """Return whether a folder is of a run, or of a Lightning fit with a record."""
    return (folder / SETTINGS).is_file() or "settings" in read_record(folder)


def find_runs(folder: Path) -> list[Path]:
    """Return the folders of all runs and fits below a folder."""
    runs = {path.parent for path in find_below(folder, SETTINGS)}
    folders = set(runs)
    for path in find_below(folder, RECORD):
        with suppress(PTQ4VMError):  # a damaged record of a run is told when the run is read
            is_row = not runs.isdisjoint(path.parents[2:3])  # RUN/BITS/ROW
            if "settings" in read_record(path.parent) and not is_row:
                folders.add(path.parent)
    return sorted(folders)


def read_run_settings(folder: Path) -> _Settings:
    """Read the settings of a run.

    Raises:
        PTQ4VMError: the file is missing, damaged, or of a later version.
    """
    expected = "the settings of a run"
    if not (folder / SETTINGS).is_file():
        path = folder / RECORD
        content = upgrade("run", read_record(folder).get("settings", {}), path)
        return validate(content, _Settings, expected, path, "Fit again.")  # type: ignore[no-any-return]
    return read_stored("run", folder / SETTINGS, _Settings, expected, "Quantize again.")  # type: ignore[no-any-return]


def require_finished(run: RunFolder) -> None:
    """Raise PTQ4VMError if a run has no result table yet."""
    if not run.rows and run.is_fit:
        raise PTQ4VMError(
            f"The fit in {run.folder} has no scores. Finish it, and give that fit validation "
            "batches (--trainer.limit_val_batches 1.0)."
        )
    if not run.rows:
        raise PTQ4VMError(
            f"The run in {run.folder} is not finished: it has no {METRICS}. Finish it with the "
            "version of ptq4vm that started it, or quantize again."
        )


# ---- provenance ----------------------------------------------------------------------------------


def read_record(folder: Path) -> Record:
    """Read the provenance of a run; empty if there is no such file.

    Raises:
        PTQ4VMError: the file is damaged.
    """
    path = folder / RECORD
    return read_json(path, Record, "the record of a run", "Remove it.") if path.is_file() else {}


def count_processes(folder: Path) -> int:
    """Return the number of processes in which a run's fits have learned, or were about to."""
    rows = [read_record(path.parent) for path in folder.glob(f"*/*/{RECORD}")]
    counts = [row["settings"]["fit"]["processes"] for row in rows if "settings" in row]
    devices = read_record(folder).get("trainer", {}).get("devices")
    return max(counts, default=devices if isinstance(devices, int) else 1)
