"""Choose the folder of a run, and check that existing files in it belong to the same run."""

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext
from datetime import datetime
from itertools import count, takewhile
from pathlib import Path
from typing import Any

from filelock import FileLock

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.data.sources.base import FOLDERS, without_folders
from ptq4vm.data.storage import FORMAT_VERSION as DATA_FORMAT
from ptq4vm.errors import OutputError, PTQ4VMError, differences
from ptq4vm.graph import load_quantized, read_header
from ptq4vm.graph.probe import Probe, probes_match
from ptq4vm.migrations.formats import upgrade
from ptq4vm.migrations.jobs import why_not_resumable
from ptq4vm.models import weights_checksum
from ptq4vm.phases.fitting.resume_fingerprint import describe_callbacks
from ptq4vm.pipeline.run.result import PICTURES, TABLE
from ptq4vm.pipeline.run.trainers import list_callbacks
from ptq4vm.quantizers import QConfig
from ptq4vm.reporting.page import REPORT
from ptq4vm.reporting.results import FLOAT
from ptq4vm.reporting.run_folder import (
    CODE_ORIGIN,
    FRAMES,
    HELD_OUT_FRAMES,
    METRICS,
    NOISE,
    RECORD,
    ROLES,
    SETTINGS,
    SHEET,
    read_record,
)
from ptq4vm.reporting.stored_settings import FORMAT_VERSION, as_json
from ptq4vm.settings.batches import GLOBAL_BATCHES
from ptq4vm.settings.choices import Choice, import_choices
from ptq4vm.settings.phases import BlockReconstructionSettings
from ptq4vm.settings.quantize import QuantizeSettings
from ptq4vm.utils.files import read_json, write_json
from ptq4vm.utils.progress import WorkBar, print_notes
from ptq4vm.utils.user_code import describe_edits, digest_classes

_PROBE = "probe.json"
"""File with the output fingerprint of a custom float model."""
_KINDS = {
    "weights": "weights",
    "calibration": "calibration clips",
    "evaluation": "evaluation clips",
    "held_out": "held-out clips",
    "format": "ways of reading clips",
}
"""Wording in messages for each key of ``content`` in ``settings.json``."""
_AUTO_DATA_KEYS = ("sources", "held_out", "score_held_out", "eval_clips", "eval_frames")
"""Data settings that `Auto` derives from the clips it finds."""
_TRAINER_DEFAULTS = {
    "accumulate_grad_batches": 1,
    "gradient_clip_val": None,
    "gradient_clip_algorithm": None,
    "overfit_batches": 0,
}
"""Trainer options that affect the resulting models, with Lightning's defaults."""


def _describe_trainer(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``trainer`` group of a run's settings; empty if all options are defaults."""
    given = {name: options[name] for name in _TRAINER_DEFAULTS if options.get(name) is not None}
    changed = {name: value for name, value in given.items() if value != _TRAINER_DEFAULTS[name]}
    return {"trainer": changed} if changed else {}


def describe_run(
    name: str,
    weights: str | None,
    downsample_ratio: float,
    settings: QuantizeSettings,
    data: VideoMattingDataModule,
    trainer: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Return all settings that determine a run's result, in the format of ``settings.json``.

    Args:
        name: registry name of the network.
        weights: ``official`` or a weights file; None for a network passed in memory.
        downsample_ratio: fraction of the frame's size at which the network's body works.
        settings: settings of the run.
        data: calibration and evaluation clips.
        trainer: options of Lightning's Trainer.
    """
    origin = {"network": name, "weights": weights, "downsample_ratio": downsample_ratio}
    described = {**origin, **settings.plain(), "data": data.settings()}
    described |= _describe_trainer(trainer or {})
    if callbacks := describe_callbacks(list_callbacks(trainer or {})):
        described["callbacks"] = callbacks
    if code := digest_classes(_list_classes(settings, data)):
        described["code"] = code
    return {"format_version": FORMAT_VERSION, **as_json(described)}


def _list_classes(settings: QuantizeSettings, data: VideoMattingDataModule) -> list[type]:
    """Return the classes of a run that may be custom."""
    choices: list[Choice | None] = []
    for method in settings.methods.values():
        options = settings.options(method)
        if isinstance(method.config, Mapping):
            choices.append(method.config["model"]["class_path"])
        # A row with a checkpoint has the qconfig of that file, which must not trigger an import.
        if isinstance(options, BlockReconstructionSettings) and method.checkpoint is None:
            choices += [options.rounding, options.solver]
            choices += [qconfig.range_method for qconfig in settings.qconfigs(method).values()]
    return [*import_choices(choices), type(data), *map(type, data.sources)]


def list_runs(output: Path, numbered: bool) -> Iterator[tuple[Path, dict[str, Any]]]:
    """Yield the runs that a job may resume, with their settings; see :func:`choose_folder`."""
    for folder in takewhile(_read_settings, _candidates(output, numbered)):
        yield folder, _read_settings(folder)


def is_alike(stored: Mapping[str, Any], now: Mapping[str, Any]) -> bool:
    """Return True if two runs have the same settings, ignoring their clips and their code."""
    return not _compare(stored, now, _AUTO_DATA_KEYS)


def _compare(stored: Mapping[str, Any], now: Mapping[str, Any], ignored: Sequence[str]) -> str:
    return differences(_without_paths(stored, ignored), _without_paths(now, ignored))


def choose_folder(
    output: Path,
    numbered: bool,
    settings: Mapping[str, Any],
    weights: str,
    data: VideoMattingDataModule,
    probe: Probe | None = None,
) -> tuple[Path, dict[str, Any]]:
    """Return the folder of the run with these settings, weights and clips, or a new folder.

    Args:
        output: the folder that was asked for.
        numbered: if ``output`` has another run, try ``output_2``, ``output_3`` and so on.
        settings: settings of the run, from :func:`describe_run`.
        weights: checksum of the float weights.
        data: calibration and evaluation clips.
        probe: output fingerprint of the float network.

    Returns:
        The folder, and the settings with fingerprints of the weights and clips under ``content``.

    Raises:
        PTQ4VMError: ``output`` has another run, and ``numbered`` is False.
    """
    folder = find_same_run(output, numbered, settings)
    if (
        folder is not None
        and _is_unchanged(folder, weights)
        and not _network_mismatch(folder, probe)
    ):
        return folder, {**_read_settings(folder), **settings}
    # Sample the calibration sequences now, since only the sampled frames are compared.
    with WorkBar(transient=True) as bar:
        data.setup("fit", bar)
        content = {"weights": weights, **data.content(bar)}
    settings = {**settings, "content": content}
    is_array = numbered and "SLURM_ARRAY_TASK_ID" in os.environ
    # SLURM array tasks start together. Without a lock, all would choose the same free folder.
    with FileLock(output.with_name(f".{output.name}.choice")) if is_array else nullcontext():
        folder = _find_folder(output, numbered, settings, probe)
        if is_array:
            claim(folder, settings, probe)
    return folder, settings


def find_same_run(output: Path, numbered: bool, settings: Mapping[str, Any]) -> Path | None:
    """Return the folder of a run with the same settings, paths included; None if there is none.

    See :func:`choose_folder` for the arguments. Weights and clips may have changed since.
    """
    # The added keys are omitted if unused.
    names = {*settings, "trainer", "callbacks", "slim_steps", *GLOBAL_BATCHES}
    for folder, stored in list_runs(output, numbered):
        is_same = all(stored.get(name) == settings.get(name) for name in names)
        if is_same and not why_not_resumable(read_record(folder)):
            return folder
    return None


def find_interrupted(output: Path, numbered: bool, settings: Mapping[str, Any]) -> Path | None:
    """Guess from the settings alone which run a job will resume. The clips may have moved.

    See :func:`choose_folder` for the arguments.
    """
    same = find_same_run(output, numbered, settings)
    if same is not None:
        return same
    for folder, stored in list_runs(output, numbered):
        record = read_record(folder)
        is_stopped = not record.get("finished") and not why_not_resumable(record)
        is_same_code = stored.get("code") == settings.get("code")
        if is_stopped and is_same_code and is_alike(stored, settings):
            return folder
    return None


def _candidates(output: Path, numbered: bool) -> Iterator[Path]:
    yield output
    if numbered:
        yield from (output.with_name(f"{output.name}_{number}") for number in count(2))


def _is_unchanged(folder: Path, weights: str) -> bool:
    """Return True if the weights and clips haven't changed since the run was last started."""
    settings = _read_settings(folder)
    content = settings.get("content") or {}
    starts = read_record(folder).get("starts")
    if not starts or content.get("weights") != weights or content.get("format") != DATA_FORMAT:
        return False
    started = datetime.fromisoformat(starts[-1]["time"]).timestamp()
    data = settings["data"]
    names = {source.get(name) for source in data["sources"] for name in FOLDERS}
    names.add(data["evaluation"])
    for name in names - {None}:
        clips = Path(data["root"], name)
        for path in (clips, *clips.rglob("*")):
            if not path.exists() or max(path.stat().st_mtime, path.stat().st_ctime) > started:
                return False
    return True


def _find_folder(
    output: Path, numbered: bool, settings: Mapping[str, Any], probe: Probe | None
) -> Path:
    """Return the first free or matching folder, comparing weights and clips by content.

    Their paths are ignored, since the files may have moved.
    """
    note = None
    for folder in _candidates(output, numbered):
        stored = _read_settings(folder)
        changed = _find_changes(folder, settings) or _network_mismatch(folder, probe)
        if stored and not changed:
            changed = describe_edits(stored.get("code"), settings.get("code"))
            note = f"new run     since {folder}, {changed}" if changed else note
        if not stored and (taken := _find_foreign_file(folder, settings)):
            if not numbered:
                raise OutputError(
                    f"{taken} would be replaced, but {folder} is no run of `ptq4vm quantize`. "
                    "Choose another --output.",
                    taken,
                )
            continue
        if changed and not numbered:
            raise PTQ4VMError(
                f"{folder} has another run: {changed}. Choose another --output, or leave it out "
                "to get a folder for each run."
            )
        if not changed:
            break
        record = read_record(folder)
        if why_not_resumable(record) and not record.get("finished"):
            note = f"new run     {folder} stays unfinished: {changed}"
    if note is not None and not stored:
        print_notes([note])
    return folder


def _find_foreign_file(folder: Path, settings: Mapping[str, Any]) -> Path | None:
    """Return a file or folder that a new run would write to, if one exists already."""
    names = [RECORD, METRICS, NOISE, ROLES, SHEET, REPORT, TABLE, PICTURES, f"{FLOAT}.json"]
    names += [f"{name}{end}" for name in (FLOAT, "noise") for end in (FRAMES, HELD_OUT_FRAMES)]
    for name in names:
        if os.path.lexists(folder / name):
            return folder / name
    for bits in ("W32A32", *settings["bits"]):
        for path in folder.glob(f"{bits.lower()}/*"):
            return path
    return None


def _network_mismatch(folder: Path, probe: Probe | None) -> str:
    path = folder / _PROBE
    if probe is None or not path.is_file() or probes_match(read_json(path), probe):
        return ""
    return "since then, the arguments or the code of the network have changed"


def claim(folder: Path, settings: Mapping[str, Any], probe: Probe | None = None) -> None:
    """Write the settings to a new run folder, or update the stored paths of a resumed run.

    Raises:
        PTQ4VMError: the folder has another run.
    """
    _find_folder(folder, False, settings, probe)
    if probe is not None and not (folder / SETTINGS).is_file():
        write_json(folder / _PROBE, probe)
    if _read_settings(folder) != settings:
        write_json(folder / SETTINGS, settings, default=str)  # unsorted, to keep the row order


def _read_settings(folder: Path) -> dict[str, Any]:
    """Read a run's settings; empty if the folder has none."""
    path = folder / SETTINGS
    return upgrade("run", read_json(path), path) if path.is_file() else {}


def _find_changes(folder: Path, now: Mapping[str, Any]) -> str:
    """Describe how the stored run differs from the settings ``now``; empty if they match."""
    before = _read_settings(folder)
    if not before:
        return ""
    if reason := why_not_resumable(read_record(folder)):
        return reason
    content = before.get("content") or {}
    root_before, root_now = before["data"].get("root"), now["data"].get("root")
    has_moved = root_before != root_now

    # If the clips differ, don't report the settings derived from them: the user never set these.
    ignored = _AUTO_DATA_KEYS if has_moved else ()
    changed = _compare(before, now, ignored)
    if changed:
        return changed

    kinds = [kind for key, kind in _KINDS.items() if content.get(key) != now["content"].get(key)]
    if not kinds:
        return ""
    if has_moved and any("clips" in kind for kind in kinds):
        return f"it was made from the clips of {root_before}, not of {root_now}"
    return f"since then, the {' and the '.join(kinds)} have changed"


def _without_paths(settings: Mapping[str, Any], ignored: Sequence[str]) -> dict[str, Any]:
    """Return the settings without paths, ``content``, ``code`` and the ``ignored`` data keys.

    Weights, clips and code are compared separately, by content.
    """
    data = without_folders(settings["data"])
    for name in ignored:
        data.pop(name, None)
    without = {**settings, "data": data}
    for name in ("weights", "content", "code", CODE_ORIGIN):
        without.pop(name, None)
    return without


def read_facts(folder: Path) -> dict[str, Any]:
    """Return the settings and the record of a run in one dictionary."""
    return {**read_json(folder / SETTINGS), **read_json(folder / RECORD)}


def require_row(path: Path, start: Path | None, qconfig: QConfig, expected: QConfig) -> None:
    """Check that the checkpoint of a row was made by this run.

    Args:
        path: checkpoint of the row.
        start: checkpoint from which the row starts, if any.
        qconfig: settings in the checkpoint.
        expected: settings of a row without ``start``.

    Raises:
        PTQ4VMError: One of the two files was not made by this run.
    """
    remedy = f"Put the file back, or remove {path} and the checkpoints that started from it."
    if start is None:
        changed = differences(qconfig.to_dict(), expected.to_dict())
        if changed:
            raise PTQ4VMError(f"{path} was made with other settings ({changed}). {remedy}")
        return
    checksum = read_header(path)["made"].get("start")
    if checksum != weights_checksum(load_quantized(start)[0]):
        raise PTQ4VMError(f"{path} was made from another checkpoint than {start} is now. {remedy}")
