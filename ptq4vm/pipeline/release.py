"""Export the models of a run for their targets, then time and judge each file."""

from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Self

from ptq4vm.data import Builtin, VideoMattingDataModule
from ptq4vm.data.sources.base import Progress
from ptq4vm.deploy import ExportOptions, Speed, choose_downsample_ratio, export
from ptq4vm.deploy.checked_export import export_for_matting, onnx_target
from ptq4vm.deploy.targets import target_violations
from ptq4vm.errors import ModelError, PTQ4VMError
from ptq4vm.graph import load_model
from ptq4vm.matting.runtimes.description import Description, counts_pixels_in_floats
from ptq4vm.matting.runtimes.exported_files import is_exported, is_unchanged_export, open_exported
from ptq4vm.matting.runtimes.model import ExportedModel, Ratio
from ptq4vm.matting.runtimes.sessions import RUNTIMES, require_runtime
from ptq4vm.model_files import FITS, MODEL_FILE, for_target
from ptq4vm.models import weights_checksum
from ptq4vm.models.base import MattingModel
from ptq4vm.pipeline.clip_player import ClipPlayer
from ptq4vm.pipeline.judge import is_current, judge
from ptq4vm.pipeline.timing import add_speeds, choose_size, time_files, time_on_gpu, timing_of
from ptq4vm.results.run_folder import GPU, SPEED
from ptq4vm.results.verdict import (
    Limits,
    Timing,
    Verdict,
    read_verdicts,
    rename_judged_file,
    write_verdicts,
)
from ptq4vm.settings.export import ANY_SIZE_TARGETS, TargetName, require_target
from ptq4vm.settings.limits import MAX_VALUES
from ptq4vm.settings.targets import TARGETS
from ptq4vm.utils.digests import digest_file, sha256_of
from ptq4vm.utils.overwrite import require_replaceable
from ptq4vm.utils.progress import print_notes

_FLOAT = "w32a32"
_FORMER = "former"
"""Folder for the exports of a model that has been replaced."""
_SUFFIXES = {target.suffix for target in TARGETS.values()}


@dataclass(frozen=True)
class Release:
    """The files that a call of `quantize` or `release` asks for.

    Raises:
        PTQ4VMError: The targets need different calibrations, or ``frames`` is out of range.
    """

    targets: tuple[TargetName, ...] = ()
    """Empty for the target of each fit."""
    size: tuple[int, int] | None = None
    """Frame size of the timing, and of files of one size."""
    limits: Limits = field(default_factory=Limits)
    frames: int | None = None
    """Most frames to judge of each clip; None for the rule of :class:`ClipPlayer`."""

    def __post_init__(self) -> None:
        if self.frames is not None and not 1 <= self.frames <= MAX_VALUES["eval_frames"]:
            most = MAX_VALUES["eval_frames"]
            raise PTQ4VMError(f"Expected frames from 1 to {most:,}, got {self.frames}.")
        alone = [target for target in self.targets if target not in RUNTIMES]
        if alone and len(self.targets) > 1:
            raise PTQ4VMError(f"{alone[0]} needs a calibration of its own. Give it alone.")

    @property
    def fit_target(self) -> TargetName | None:
        """The target of the fits, which gets ``model.onnx`` if it takes every frame size."""
        return "openvino" if "openvino" in self.targets else next(iter(self.targets), None)


def require_target_runtime(target: TargetName | None, size: tuple[int, int] | None) -> None:
    """Check that the runtime which verifies the exported models is installed."""
    # Files for other targets have one frame size, and are checked in ONNX Runtime.
    if target in RUNTIMES or (target is not None and size is not None):
        require_runtime(target)


def require_own_clips(data: VideoMattingDataModule, settings: Mapping[str, Any]) -> None:
    """Refuse a limit that built-in clips would decide, although the fit has the user's clips.

    ``settings`` are the data settings of the fit.
    """
    has_own_clips = any(source["source"] != Builtin.__name__ for source in settings["sources"])
    if has_own_clips and not data.has_held_out_clips:
        raise PTQ4VMError(
            f"{settings['root']} has no held-out clip, so the limit would be checked on built-in "
            "clips only. Fit on a folder with two or more videos, or with a subfolder held_out. Or "
            "name other clips: `ptq4vm release --data CLIPS`."
        )


@dataclass(frozen=True)
class _File:
    """An export of a run's model, with its float twin."""

    name: str
    target: TargetName | None
    size: tuple[int, int] | None = None
    """None for the file that `matte` runs."""
    ratio: Ratio = "auto"

    @classmethod
    def of(cls, file: ExportedModel) -> Self:
        """Describe an existing export."""
        target, size = require_target(file.description["target"]), file.description["size"]
        return cls(file.path.name, target, size, file.choose_ratio("auto", size))

    def provide(
        self, model: MattingModel, folder: Path, progress: Progress, source: str = ""
    ) -> ExportedModel:
        """Return this export of a model in a folder, after writing it if it isn't there."""
        path = folder / self.name
        target = self.target if self.size else onnx_target(model, self.target)
        if found := open_export_of(model, path):
            description = found.description
            if description["target"] != target:
                moved = for_target(path, description["target"])
                require_replaceable([moved], is_unchanged_export)
                rename_judged_file(path, moved)
                print_notes([f"moved       {path}, which is for another target, to {moved}"])
            elif self._suits(description):
                return found
        require_replaceable([path], is_unchanged_export)  # export's own advice is --overwrite
        what = f"exporting {folder.name}/{self.name}"
        progress(0, 1, what)
        if self.size is None:
            export_for_matting(model, path, self.target, source)
        else:
            resized = copy(model)
            resized.downsample_ratio = choose_downsample_ratio(model, self.ratio, *self.size)
            export(resized, *self.size, path, ExportOptions(self.target))
        progress(1, 1, what)  # or the next bar would count this time
        return open_exported(path)

    def _suits(self, description: Description) -> bool:
        has_size = self.size in (None, description["size"])
        return has_size and not counts_pixels_in_floats(description)


def _list_files(model: MattingModel, release: Release, size: tuple[int, int]) -> list[_File]:
    """Return the files to judge, for each target in its order."""
    own = model.target if model.target in ANY_SIZE_TARGETS else "openvino"
    files = []
    for target in release.targets or (model.target,):
        if target is None or not TARGETS[target].is_runtime:
            files.append(_File(MODEL_FILE, target))
            continue
        if target in ANY_SIZE_TARGETS:
            name = MODEL_FILE if target == own else for_target(Path(MODEL_FILE), target).name
            files.append(_File(name, target))
            if release.size is None or any(target_violations(model, TARGETS[target])):
                continue
        files.append(_File(f"{target}_{size[0]}x{size[1]}{TARGETS[target].suffix}", target, size))
    return files


def release_models(
    run: Path,
    checkpoints: Mapping[Path, Path],
    release: Release,
    teacher: MattingModel,
    data: VideoMattingDataModule,
    progress: Progress,
) -> None:
    """Export, time and judge the files that a run lacks, and apply the limits to them.

    A file keeps its limits until a release that asks for it has others.

    Args:
        run: folder of a run or fit. It gets the float exports, and a run a ``speed.json``.
        checkpoints: the models, by the folder that gets their files and ``verdict.json``.
        release: the files to make.
        teacher: float model.
        data: datamodule with the held-out clips.
        progress: callback, called with work done, total work and a description.

    Raises:
        PTQ4VMError: see :func:`ptq4vm.export`.
    """
    size = release.size or choose_size(teacher, data.size)
    player = ClipPlayer(teacher, data, frames=release.frames)
    stored: dict[Path, dict[str, Verdict]] = {}
    asked: dict[Path, list[str]] = {}
    missing: dict[Path, _File] = {}
    for folder, checkpoint in checkpoints.items():
        model, source = load_model(checkpoint), digest_file(checkpoint)
        _move_former_exports(folder, model)
        files = _list_files(model, release, size)
        asked[folder] = [file.name for file in files]
        earlier = _verdicts_by_name(folder)  # an export that is replaced keeps its limits
        for file in (*files, *_files_for_matting(folder, model, asked[folder])):
            file.provide(model, folder, progress, source)
        stored[folder] = earlier | _verdicts_by_name(folder)
        for file in files:
            verdict = stored[folder].get(file.name)
            if _is_due(verdict, open_exported(folder / file.name), player, release.size):
                missing[folder / file.name] = file
        for name, verdict in stored[folder].items():
            found = None if name in asked[folder] else open_export_of(model, folder / name)
            # A failure stays on record until its file is asked for again, or has been replaced.
            has_failed = verdict.passed is False and verdict.sha256 == sha256_of(folder / name)
            if found and not has_failed and _is_due(verdict, found, player):
                missing[found.path] = _File.of(found)

    measured: dict[Path, Verdict] = {}
    if missing:
        print_notes([f"export      timing and scoring {', '.join(map(str, missing))}"])
        measured, speeds = _measure(missing, run / _FLOAT, size, teacher, player, progress)
        if speeds and (run / FITS).is_file():
            add_speeds(run / SPEED, speeds + time_on_gpu(teacher, run / GPU / "float", size), size)
    for folder, names in asked.items():
        verdicts = _updated(stored[folder], measured, folder)
        for name, verdict in verdicts.items():
            if name in names and release.limits.option is not None:
                verdict = verdict.with_limits(release.limits)
            verdicts[name] = replace(verdict, is_released=name in names)
        _store(folder, [verdicts[name] for name in dict.fromkeys([*names, *verdicts])])


def judge_found_files(
    folder: Path,
    model: MattingModel,
    teacher: MattingModel,
    data: VideoMattingDataModule,
    frames: int | None,
    progress: Progress,
) -> None:
    """Time and judge the exports of a model in a folder that lack a current verdict.

    A file that is judged again keeps its limits.
    """
    paths = sorted(_exports_in(folder), key=lambda path: (path.name != MODEL_FILE, path))
    files = [file for path in paths if (file := open_export_of(model, path))]
    if not files:
        return
    player = ClipPlayer(teacher, data, frames=frames)
    stored = _verdicts_by_name(folder)
    missing = {}
    for file in files:
        verdict = stored.get(file.path.name)
        is_on_record = verdict is not None and verdict.passed is False and not verdict.is_released
        if not is_on_record and _is_due(verdict, file, player):
            missing[file.path] = _File.of(file)
    if not missing:
        return
    size = choose_size(teacher, data.size)
    with TemporaryDirectory() as twins:
        measured, _ = _measure(missing, Path(twins, _FLOAT), size, teacher, player, progress)
    _store(folder, list(_updated(stored, measured, folder).values()))


def _is_due(
    verdict: Verdict | None,
    file: ExportedModel,
    player: ClipPlayer,
    size: tuple[int, int] | None = None,
) -> bool:
    """Return whether a file lacks a current verdict, or a time at the frame size asked for."""
    if verdict is None or not is_current(verdict, file, player):
        return True
    return verdict.timing is not None and size not in (None, verdict.timing.size)


def _updated(
    stored: Mapping[str, Verdict], measured: Mapping[Path, Verdict], folder: Path
) -> dict[str, Verdict]:
    """Return the verdicts of a folder by name. A new one keeps the limits of the stored one."""
    verdicts = dict(stored)
    for path, verdict in measured.items():
        if path.parent == folder:
            earlier = stored.get(path.name, verdict)
            verdict = replace(verdict, is_released=earlier.is_released)
            verdicts[path.name] = verdict.with_limits(earlier.limits)
    return verdicts


def _store(folder: Path, verdicts: Sequence[Verdict]) -> None:
    if list(verdicts) != read_verdicts(folder):
        write_verdicts(folder, verdicts)


def _exports_in(folder: Path) -> list[Path]:
    paths = sorted(folder.iterdir())
    return [path for path in paths if path.suffix in _SUFFIXES and is_exported(path)]


def _files_for_matting(folder: Path, model: MattingModel, asked: Sequence[str]) -> list[_File]:
    """Return the files for every size that `matte` may pick, if they are missing or faulty."""
    files = []
    for target in (None, *ANY_SIZE_TARGETS):
        name = for_target(Path(MODEL_FILE), target).name if target else MODEL_FILE
        found = None if name in asked else open_export_of(model, folder / name)
        if found is not None and counts_pixels_in_floats(found.description):
            files.append(_File(name, require_target(found.description["target"])))
        elif found is None and target is None and name not in asked:
            files.append(_File(name, None))
    return files


def _move_former_exports(folder: Path, model: MattingModel) -> None:
    """Move the exports of other models out of a model's folder, so that nobody ships one."""
    checksum = weights_checksum(model)
    for path in _exports_in(folder):
        file = _open_unchanged(path)
        if file is not None and (other := file.description.get("model", checksum)) != checksum:
            moved = folder / _FORMER / other[:16] / path.name
            require_replaceable([moved], is_unchanged_export)
            moved.parent.mkdir(parents=True, exist_ok=True)
            path.replace(moved)
            print_notes([f"moved       {path}, which is of another model, to {moved.parent}"])


def _verdicts_by_name(folder: Path) -> dict[str, Verdict]:
    return {verdict.file: verdict for verdict in read_verdicts(folder)}


def open_export_of(model: MattingModel, path: Path) -> ExportedModel | None:
    """Open a file if it is an unchanged export of this model, and an installed runtime runs it."""
    file = _open_unchanged(path)
    return file if file and file.description.get("model") == weights_checksum(model) else None


def _open_unchanged(path: Path) -> ExportedModel | None:
    if not path.is_file() or not is_exported(path) or not is_unchanged_export(path):
        return None
    try:
        return open_exported(path)
    except ModelError:
        return None


def find_float_file(run: Path, teacher: MattingModel) -> Path | None:
    """Return a run's float export that takes every size and ratio; None if it has none."""
    for path in sorted((run / _FLOAT).glob("*.onnx")):
        if (file := open_export_of(teacher, path)) and file.takes_any_ratio:
            return path
    return None


def _measure(
    files: Mapping[Path, _File],
    twins: Path,
    size: tuple[int, int],
    teacher: MattingModel,
    player: ClipPlayer,
    progress: Progress,
) -> tuple[dict[Path, Verdict], list[Speed]]:
    """Time files next to their float twins, which go to the folder ``twins``, and score them."""
    by_size: dict[tuple[int, int], dict[ExportedModel, ExportedModel]] = {}
    for path, file in files.items():
        twin = file.provide(teacher, twins, progress)
        if file.target is None or file.target in RUNTIMES:
            by_size.setdefault(file.size or size, {})[open_exported(path)] = twin
    speeds = []
    timings: dict[Path, Timing | None] = {}
    for timed_size, pairs in by_size.items():
        runtimes = {each.path: file.runtime for file in pairs for each in (pairs[file], file)}
        measured = time_files(runtimes, timed_size, progress)
        for exported, twin in pairs.items():
            outputs = exported.description["layout"].mattes
            timing = timing_of(measured, exported.path, twin.path, timed_size)
            timings[exported.path] = timing and replace(timing, outputs=outputs)
        speeds += measured

    player.float_file = find_float_file(twins.parent, teacher)
    judged = judge([open_exported(path) for path in files], player, progress)
    verdicts = {}
    for path, verdict in zip(files, judged, strict=True):
        verdicts[path] = replace(verdict, file=path.name, timing=timings.get(path))
    return verdicts, speeds
