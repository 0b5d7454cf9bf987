"""Export the models of a run for their targets, then time and judge each file."""

from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.data.sources.base import Progress
from ptq4vm.deploy import ExportOptions, Speed, choose_downsample_ratio, export
from ptq4vm.deploy.checked_export import export_for_matting
from ptq4vm.deploy.targets import target_violations
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import FINAL_CHECKPOINT, load_model
from ptq4vm.matting.runtimes.exported_files import is_exported, is_unchanged_export, open_exported
from ptq4vm.matting.runtimes.model import Ratio
from ptq4vm.matting.runtimes.sessions import RUNTIMES, require_runtime
from ptq4vm.model_files import MODEL_FILE, for_target
from ptq4vm.models import weights_checksum
from ptq4vm.models.base import MattingModel
from ptq4vm.phases.recording.run_folder import GPU, SPEED
from ptq4vm.phases.recording.verdict import (
    Timing,
    Verdict,
    read_verdicts,
    require_limit,
    write_verdicts,
)
from ptq4vm.pipeline.judge import judge
from ptq4vm.pipeline.recipes.timing import add_speeds, choose_size, time_files, time_on_gpu
from ptq4vm.pipeline.report.page import PlayedClip
from ptq4vm.pipeline.report.row_files import timing_of
from ptq4vm.settings.export import ANY_SIZE_TARGETS, TargetName, require_target
from ptq4vm.settings.targets import TARGETS
from ptq4vm.utils.digests import digest_file
from ptq4vm.utils.overwrite import require_replaceable
from ptq4vm.utils.progress import print_notes

_FLOAT = "w32a32"
_SUFFIXES = {target.suffix for target in TARGETS.values()}


@dataclass(frozen=True)
class Release:
    """The files that a call of `quantize` asks for.

    Raises:
        PTQ4VMError: The targets need different calibrations, or the limit is invalid.
    """

    targets: tuple[TargetName, ...] = ()
    """Empty for the target of each fit."""
    size: tuple[int, int] | None = None
    """Frame size of the timing, and of files of one size."""
    max_difference: float | None = None

    def __post_init__(self) -> None:
        require_limit(self.max_difference)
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


@dataclass(frozen=True)
class _File:
    """An export of a run's model, with its float twin."""

    name: str
    target: TargetName | None
    size: tuple[int, int] | None = None
    """None for the file that `matte` runs."""
    ratio: Ratio = "auto"

    def write(self, model: MattingModel, folder: Path) -> Path:
        path, checkpoint = folder / self.name, folder / FINAL_CHECKPOINT
        require_replaceable([path], is_unchanged_export)  # export's own advice is --overwrite
        if self.size is None:
            source = digest_file(checkpoint) if checkpoint.is_file() else ""
            return export_for_matting(model, path, self.target, source).path
        resized = copy(model)
        resized.downsample_ratio = choose_downsample_ratio(model, self.ratio, *self.size)
        return export(resized, *self.size, path, ExportOptions(self.target)).path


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
    bits: Sequence[str],
    release: Release,
    teacher: MattingModel,
    data: VideoMattingDataModule,
    progress: Progress,
) -> list[PlayedClip]:
    """Export, time and judge the files that a run lacks, and apply the limit to them.

    Args:
        run: run folder. Each of the bits gets a ``verdict.json``, and the run a ``speed.json``.
        bits: the bits whose models are released.
        release: the files to make.
        teacher: float model.
        data: datamodule with the held-out clips.
        progress: callback, called with work done, total work and a description.

    Returns:
        Clips for the report, if each of the bits was scored on them now.

    Raises:
        PTQ4VMError: see :func:`ptq4vm.export`.
    """
    size = release.size or choose_size(teacher, data.size)
    wanted: dict[Path, list[str]] = {}
    kept: dict[Path, Verdict] = {}
    missing: dict[Path, _File] = {}
    for label in bits:
        folder = run / label.lower()
        model = load_model(folder / FINAL_CHECKPOINT)
        kept |= _verdicts_of(model, folder, release.size)
        files = _list_files(model, release, size)
        wanted[folder] = [file.name for file in files]
        for file in files:
            if folder / file.name not in kept:
                progress(0, 1, f"exporting {label.lower()}/{file.name}")
                missing[file.write(model, folder)] = file
        if MODEL_FILE not in wanted[folder] and not is_export_of(model, folder / MODEL_FILE):
            _File(MODEL_FILE, None).write(model, folder)  # for `matte`

    played: list[PlayedClip] = []
    if missing:
        print_notes([f"export      timing and scoring {', '.join(map(str, missing))}"])
        verdicts, speeds, played = _measure(missing, run / _FLOAT, size, teacher, data, progress)
        kept |= verdicts
        if speeds:
            add_speeds(run / SPEED, speeds + time_on_gpu(teacher, run / GPU / "float", size), size)
    for folder, names in wanted.items():
        limited = [replace(kept[folder / x], max_difference=release.max_difference) for x in names]
        others = [each for path, each in kept.items() if path.parent == folder]
        others = [replace(each, max_difference=None) for each in others if each.file not in names]
        if limited + others != read_verdicts(folder):
            write_verdicts(folder, limited + others)
    firsts = [str(folder / names[0]) for folder, names in wanted.items()]
    return _by_bits(played, dict(zip(bits, firsts, strict=True)))


def judge_found_files(
    folder: Path,
    model: MattingModel,
    teacher: MattingModel,
    data: VideoMattingDataModule,
    progress: Progress,
) -> None:
    """Time and judge the files in a folder that `ptq4vm export` has written of a model."""
    kept = _verdicts_of(model, folder, None)
    missing = {}
    for path in sorted(folder.iterdir(), key=lambda path: (path.name != MODEL_FILE, path)):
        if path.suffix in _SUFFIXES and path not in kept and is_export_of(model, path):
            file = open_exported(path)
            target, size = require_target(file.description["target"]), file.description["size"]
            missing[path] = _File(path.name, target, size, file.choose_ratio("auto", size))
    if missing:
        size = choose_size(teacher, data.size)
        with TemporaryDirectory() as twins:
            measured = _measure(missing, Path(twins), size, teacher, data, progress)
        write_verdicts(folder, [*kept.values(), *measured.verdicts.values()])


def _verdicts_of(
    model: MattingModel, folder: Path, size: tuple[int, int] | None
) -> dict[Path, Verdict]:
    """Return the verdicts on this model's files in a folder, unless they need another timing."""
    checksum = weights_checksum(model)
    verdicts = {}
    for verdict in read_verdicts(folder):
        is_timed = verdict.timing is None or size in (None, verdict.timing.size)
        has_one_size = not verdict.file.startswith(Path(MODEL_FILE).stem)
        if verdict.model == checksum and (is_timed or has_one_size):
            verdicts[folder / verdict.file] = verdict
    return verdicts


def is_export_of(model: MattingModel, path: Path) -> bool:
    """Return whether a file is an unchanged export of this model."""
    if not path.is_file() or not is_exported(path) or not is_unchanged_export(path):
        return False
    return open_exported(path).description.get("model") == weights_checksum(model)


class _Measured(NamedTuple):
    verdicts: dict[Path, Verdict]
    speeds: list[Speed]
    played: list[PlayedClip]


def _measure(
    files: Mapping[Path, _File],
    twins: Path,
    size: tuple[int, int],
    teacher: MattingModel,
    data: VideoMattingDataModule,
    progress: Progress,
) -> _Measured:
    """Time files next to their float twins, which go to the folder ``twins``, and score them."""
    reference, speeds = None, []
    timings: dict[Path, Timing | None] = {}
    for file in dict.fromkeys(files.values()):
        twin, timed_size = twins / file.name, file.size or size
        if not is_export_of(teacher, twin):
            progress(0, 1, f"exporting {_FLOAT}/{file.name}")
            file.write(teacher, twins)
        if file.size is None and teacher.working_multiple is not None:
            reference = reference or twin  # it takes every size and ratio
        if file.target is None or file.target in RUNTIMES:
            paths = [path for path in files if files[path] == file]
            measured = time_files([twin, *paths], timed_size, progress)
            timings |= {path: timing_of(measured, path, twin, timed_size) for path in paths}
            speeds += measured
    opened = [open_exported(path) for path in files]
    verdicts, played = judge(opened, teacher, data, reference, progress=progress)
    by_path = zip(files, verdicts, strict=True)
    timed = {path: replace(x, file=path.name, timing=timings.get(path)) for path, x in by_path}
    return _Measured(timed, speeds, played)


def _by_bits(played: Sequence[PlayedClip], paths: Mapping[str, str]) -> list[PlayedClip]:
    """Name the alphas of these files by their bits; no clips if one of the files is missing."""
    if not all(path in clip.quantized for clip in played for path in paths.values()):
        return []
    return [
        clip._replace(quantized={label: clip.quantized[path] for label, path in paths.items()})
        for clip in played
    ]
