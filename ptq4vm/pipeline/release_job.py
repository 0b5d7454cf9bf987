"""`release`, and the end of `quantize`: judged files, the report, and the result."""

import os
import reprlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path

import lightning.pytorch as L

from ptq4vm.data import VideoMattingDataModule
from ptq4vm.errors import PTQ4VMError
from ptq4vm.fitting.callbacks import log_release, log_run
from ptq4vm.model_files import FITS, MODEL_FILE, REPORT
from ptq4vm.models.base import MattingModel
from ptq4vm.models.devices import full_float32
from ptq4vm.pipeline.release import (
    Release,
    release_models,
    require_own_clips,
    require_target_runtime,
)
from ptq4vm.pipeline.report.build import write_report
from ptq4vm.pipeline.report.study import study_values
from ptq4vm.pipeline.report.summary import summary_lines
from ptq4vm.pipeline.run_inputs import load_networks, open_teacher_and_data
from ptq4vm.pipeline.timing import choose_size
from ptq4vm.results.judged_on import JudgedOn, write_judged_on
from ptq4vm.results.run_folder import RunFolder
from ptq4vm.results.run_index import find_finished, read_finished_run, read_index, write_index
from ptq4vm.results.verdict import VERDICT, Limits, Verdict
from ptq4vm.settings.export import TargetName, require_target
from ptq4vm.utils.files import locked
from ptq4vm.utils.progress import WorkBar
from ptq4vm.utils.quiet import quiet_lightning, short_warnings
from ptq4vm.video import require_size


@dataclass(frozen=True, repr=False)
class QuantizeResult:
    """Result of :func:`quantize` or :func:`release_run`. Printed, it shows the summary."""

    folder: Path

    @property
    def run(self) -> RunFolder:
        """The content of the folder. Its ``rows`` have the scores of float and of each fit."""
        return read_finished_run(self.folder)

    @property
    def checkpoints(self) -> dict[str, Path]:
        """The quantized models, by bits."""
        run = self.run
        return {bits: run.checkpoint(bits) for bits in run.bits}

    @property
    def models(self) -> dict[str, Path]:
        """A released file of each of the bits: ``model.onnx`` if it is one; empty without any."""
        run, models = self.run, {}
        for bits in run.bits:
            names = [verdict.file for verdict in run.released(bits)]
            if names or bits in run.record.get("exported", {}):
                name = MODEL_FILE if MODEL_FILE in names or not names else names[0]
                models[bits] = run.files_folder(bits) / name
        return models

    @property
    def verdicts(self) -> list[Verdict]:
        """The scores and speed of each exported file."""
        return self.run.all_verdicts()

    @property
    def smallest(self) -> str | None:
        """The bits with the smallest files that all pass the limits; None if there are none."""
        return self.run.smallest_passing

    @property
    def passed(self) -> bool | None:
        """Whether there are such bits; None without a limit."""
        return self.run.passed

    @property
    def report(self) -> Path:
        """The report, an HTML file."""
        return self.folder / REPORT

    def __repr__(self) -> str:
        try:
            return "\n".join(summary_lines(self.run))
        except PTQ4VMError:  # debuggers call this too, and the folder may be gone
            return f"QuantizeResult(folder={self.folder!r})"


@quiet_lightning()
@short_warnings()
@full_float32()
def release_run(
    folder: str | Path,
    *,
    data: str | Path | None = None,
    weights: str | Path | MattingModel | None = None,
    target: TargetName | Sequence[TargetName] | None = None,
    max_difference: float | None = None,
    max_worst_clip: float | None = None,
    frames: int | None = None,
    size: tuple[int, int] | None = None,
) -> QuantizeResult:
    """Export, time and judge the model of a finished fit or run, and write its report.

    This is what :func:`quantize` does after its fits, and the arguments are the same. Without a
    ``target``, it is the one that the model was calibrated for. ``data`` is a video or a folder of
    clips to judge on, instead of the run's held-out clips. ``weights`` is the file of the float
    weights if they have moved, or the float model itself if the fit got it in memory. If the fit
    has a W&B run, the verdicts go there. Of several fits in ``folder``, the last to finish is used.

    Raises:
        PTQ4VMError: The fit is unfinished, its clips or float weights are gone, ``weights`` is
            another model than the fit's, or an export fails.
    """
    release = make_release(target, size, Limits(max_difference, max_worst_clip), frames)
    for name in release.targets:
        require_target_runtime(name, size)
    run = find_finished(Path(folder))
    in_memory = None
    if not isinstance(weights, str | os.PathLike | None):
        in_memory, weights = weights, None
    data, weights = (None if path is None else Path(path).expanduser() for path in (data, weights))
    judged = JudgedOn(data, weights, frames)
    teacher, clips = open_teacher_and_data(run, load_networks(run), judged, in_memory)
    if release.limits.option is not None:
        require_own_clips(clips, run.settings["data"])
    with locked(run.folder, folder=True):
        export_and_report(run.folder, release, judged, teacher, clips)
        run = read_finished_run(run.folder)
        log_release(run, study_values(run))
    return QuantizeResult(run.folder)


def make_release(
    target: str | Sequence[str] | None,
    size: tuple[int, int] | None,
    limits: Limits,
    frames: int | None,
) -> Release:
    """Check the options of a call, and return what it asks for."""
    if size is not None:
        require_size(*size)
    given = [target] if isinstance(target, str) else target
    if given is not None and (not given or len(set(given)) < len(given)):
        raise PTQ4VMError(f"Expected at least one target, each once, got {reprlib.repr(given)}.")
    return Release(tuple(map(require_target, given or ())), size, limits, frames)


def export_and_report(
    folder: Path,
    release: Release | None,
    judged: JudgedOn,
    teacher: MattingModel,
    data: VideoMattingDataModule,
    trainer: L.Trainer | None = None,
) -> None:
    """Make the exported models and the report, unless the folder has them.

    W&B gets what it lacks of the run, if ``trainer`` logs there.
    """
    try:
        if release is not None:
            _export(read_finished_run(folder), release, teacher, data)
            write_judged_on(folder, judged)
    finally:  # the report of the fits is useful after a failed export too
        run = read_finished_run(folder)
        if not _has_current_report(folder):
            write_report(run, data, teacher, load_networks(run))
        if trainer is not None:
            log_run(trainer, run, study_values(run))


def _export(
    run: RunFolder, release: Release, teacher: MattingModel, data: VideoMattingDataModule
) -> None:
    checkpoints = {run.files_folder(bits): run.checkpoint(bits) for bits in run.bits}
    with WorkBar(transient=True) as bar:
        release_models(run.folder, checkpoints, release, teacher, data, bar)
    if (run.folder / FITS).is_file():
        index = read_index(run.folder)
        exported = {bits: f"{bits.lower()}/{MODEL_FILE}" for bits in index.fits}
        size = release.size or index.size or choose_size(teacher, data.size)
        if (exported, size) != (index.exported, index.size):
            write_index(run.folder, replace(index, exported=exported, size=size))


def _has_current_report(folder: Path) -> bool:
    report = folder / REPORT
    sources = chain(folder.glob(FITS), folder.glob(VERDICT), folder.glob(f"*/{VERDICT}"))
    return report.is_file() and all(x.stat().st_mtime <= report.stat().st_mtime for x in sources)
