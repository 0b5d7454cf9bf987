"""Export the models of a run for their targets, then time and judge each file."""

from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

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
from ptq4vm.settings.targets import TARGETS
from ptq4vm.utils.digests import digest_file
from ptq4vm.utils.overwrite import require_replaceable
from ptq4vm.utils.progress import print_notes

_FLOAT = "w32a32"
_SUFFIXES = {target.suffix for target in TARGETS.values()}


@dataclass(frozen=True)
class Release:
    """The files that a call of `quantize` or `release` asks for.

    Raises:
        PTQ4VMError: The targets need different calibrations.
    """

    targets: tuple[TargetName, ...] = ()
    """Empty for the target of each fit."""
    size: tuple[int, int] | None = None
    """Frame size of the timing, and of files of one size."""
    limits: Limits = field(default_factory=Limits)

    def __post_init__(self) -> None:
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
            "clips only. Fit on a folder with two or more videos, or with a subfolder held_out."
        )


@dataclass(frozen=True)
class _File:
    """An export of a run's model, with its float twin."""

    name: str
    target: TargetName | None
    size: tuple[int, int] | None = None
    """None for the file that `matte` runs."""
    ratio: Ratio = "auto"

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
    wanted: dict[Path, list[str]] = {}
    missing: dict[Path, _File] = {}
    for folder, checkpoint in checkpoints.items():
        model, source = load_model(checkpoint), digest_file(checkpoint)
        files = _list_files(model, release, size)
        wanted[folder] = [file.name for file in files]
        if MODEL_FILE not in wanted[folder] and not open_export_of(model, folder / MODEL_FILE):
            _File(MODEL_FILE, None).provide(model, folder, progress, source)  # for `matte`
        for file in files:
            exported = file.provide(model, folder, progress, source)
            verdict = _verdicts_by_name(folder).get(file.name)
            timing = verdict.timing if verdict else None
            is_timed = timing is None or release.size in (None, timing.size)
            if verdict is None or not is_current(verdict, exported) or not is_timed:
                missing[exported.path] = file

    measured: dict[Path, Verdict] = {}
    if missing:
        print_notes([f"export      timing and scoring {', '.join(map(str, missing))}"])
        measured, speeds = _measure(missing, run / _FLOAT, size, teacher, data, progress)
        if speeds and (run / FITS).is_file():
            add_speeds(run / SPEED, speeds + time_on_gpu(teacher, run / GPU / "float", size), size)
    for folder, names in wanted.items():
        stored = _verdicts_by_name(folder)
        asked = [measured.get(folder / name) or stored[name] for name in names]
        verdicts = [verdict.with_limits(release.limits) for verdict in asked]
        verdicts += [stored[name].with_limits(Limits()) for name in stored if name not in names]
        if verdicts != list(stored.values()):
            write_verdicts(folder, verdicts)


def judge_found_files(
    folder: Path,
    model: MattingModel,
    teacher: MattingModel,
    data: VideoMattingDataModule,
    progress: Progress,
) -> None:
    """Time and judge the exports of a model in a folder that lack a current verdict.

    A file that is judged again keeps its limits.
    """
    verdicts = _verdicts_by_name(folder)
    missing = {}
    for path in sorted(folder.iterdir(), key=lambda path: (path.name != MODEL_FILE, path)):
        file = open_export_of(model, path) if path.suffix in _SUFFIXES else None
        if file is None or (path.name in verdicts and is_current(verdicts[path.name], file)):
            continue
        target, size = require_target(file.description["target"]), file.description["size"]
        missing[path] = _File(path.name, target, size, file.choose_ratio("auto", size))
    if not missing:
        return
    size = choose_size(teacher, data.size)
    with TemporaryDirectory() as twins:
        measured, _ = _measure(missing, Path(twins, _FLOAT), size, teacher, data, progress)
    for verdict in measured.values():
        earlier = verdicts.get(verdict.file, verdict)
        verdicts[verdict.file] = verdict.with_limits(earlier.limits)
    write_verdicts(folder, list(verdicts.values()))


def _verdicts_by_name(folder: Path) -> dict[str, Verdict]:
    return {verdict.file: verdict for verdict in read_verdicts(folder)}


def open_export_of(model: MattingModel, path: Path) -> ExportedModel | None:
    """Open a file if it is an unchanged export of this model, and an installed runtime runs it."""
    if not path.is_file() or not is_exported(path) or not is_unchanged_export(path):
        return None
    try:
        file = open_exported(path)
    except ModelError:
        return None
    return file if file.description.get("model") == weights_checksum(model) else None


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
    data: VideoMattingDataModule,
    progress: Progress,
) -> tuple[dict[Path, Verdict], list[Speed]]:
    """Time files next to their float twins, which go to the folder ``twins``, and score them."""
    speeds = []
    timings: dict[Path, Timing | None] = {}
    for file in dict.fromkeys(files.values()):
        twin, timed_size = file.provide(teacher, twins, progress).path, file.size or size
        if file.target is None or file.target in RUNTIMES:
            paths = [path for path in files if files[path] == file]
            measured = time_files([twin, *paths], timed_size, progress)
            timings |= {path: timing_of(measured, path, twin, timed_size) for path in paths}
            speeds += measured
    player = ClipPlayer(teacher, data, find_float_file(twins.parent, teacher))
    judged = judge([open_exported(path) for path in files], player, progress)
    verdicts = {}
    for path, verdict in zip(files, judged, strict=True):
        verdicts[path] = replace(verdict, file=path.name, timing=timings.get(path))
    return verdicts, speeds
