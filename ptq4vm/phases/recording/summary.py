"""The summary that a fit prints when it ends."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import lightning.pytorch as L
from lightning.pytorch.callbacks import ModelCheckpoint

from ptq4vm.model_files import CONFIG, megabytes
from ptq4vm.models.registry import callers_models, origin_of
from ptq4vm.phases.fitting.checkpoints import AtomicCheckpointIO
from ptq4vm.phases.fitting.trainer_checks import is_fast_dev_run
from ptq4vm.phases.recording.record import FitRecord
from ptq4vm.reporting.advice import export_command, fit_model, matte_command, network_option
from ptq4vm.reporting.coverage import SCORED, SCORED_HELD_OUT
from ptq4vm.reporting.run_folder import read_run
from ptq4vm.reporting.tables import format_number
from ptq4vm.settings.scoring import Coverage
from ptq4vm.utils.terminal import format_command, plain_console


def _as_argument(path: Path) -> str:
    return f"ckpt_path={str(path)!r} to Trainer.fit"


class FitSummary(L.Callback):
    """Print the scores and files of a finished fit, or how to resume an interrupted fit.

    Args:
        resume_option: returns what the user must add to resume from a checkpoint.
        in_python: False in a command, whose network every other command can open too.
    """

    def __init__(
        self, resume_option: Callable[[Path], str] = _as_argument, in_python: bool = True
    ) -> None:
        self.resume_option, self.in_python = resume_option, in_python

    def teardown(self, trainer: L.Trainer, pl_module: Any, stage: str) -> None:
        """Print the scores and files. :class:`FitRecord` must run before this callback."""
        if not trainer.is_global_zero:
            return
        for callback in trainer.callbacks:  # type: ignore[attr-defined]
            if isinstance(callback, FitRecord):
                _print_coverage(callback._coverage, stage)
        if stage != "fit":
            return
        if is_fast_dev_run(trainer):
            plain_console().print("fast_dev_run finished, nothing was written")
            return
        kind = "slim" if pl_module.qconfig is None else "quantized"
        scores, files = [], [f"{kind + ' model':17}{pl_module.output}"]
        files.append(f"file size        {format_number(megabytes(pl_module.output))} MB")
        files += [f"checkpoint       {path}" for path in saved_checkpoints(trainer)]
        for callback in trainer.callbacks:  # type: ignore[attr-defined]
            if isinstance(callback, FitRecord) and callback.folder is not None:
                run = read_run(callback.folder)
                target = f", for {run.target}" if run.target else ""
                scores = [f"bits             {row.bits}{target}" for row in run.final.values()]
                scores += [] if callback.scores is None else callback.scores.lines()
        if (run.folder / CONFIG).is_file():
            files.append(f"configuration    {run.folder / CONFIG}")
        name = pl_module.network.name
        # No command can open a network that only this process knows.
        needs_python = self.in_python and name in callers_models() and origin_of(name) is None
        usage = matte_command("VIDEO", fit_model(run), pl_module.network.mask, network_option(run))
        if pl_module.keep_better_start and not scores:
            scores = ["not compared     with the start, since this fit has no clips to score"]
        if needs_python:
            model = f"ptq4vm.load_model({str(pl_module.output)!r})"
            files.append(f"for an app       ptq4vm.export({model}, HEIGHT, WIDTH, 'model.onnx')")
            usage = model
        else:
            if scores:
                report = format_command("ptq4vm", "report", run.folder, *network_option(run))
                files.append(f"for a report     {report}")
            files.append(f"for an app       {export_command(run)}")
        lines = [*scores, *files, f"To use the model: {usage}"]
        plain_console().print("\n".join(lines), soft_wrap=True)

    def on_exception(self, trainer: L.Trainer, pl_module: Any, exception: Any) -> None:
        """Print the option that resumes the fit, and put a short form in ``exception.advice``."""
        paths = saved_checkpoints(trainer)
        writer = trainer.strategy.checkpoint_io
        # A ModelCheckpoint that is interrupted while it writes has forgotten its previous file.
        if (
            isinstance(writer, AtomicCheckpointIO)
            and writer.last_good
            and writer.last_good.is_file()
        ):
            paths = paths or [writer.last_good]
        if not paths and trainer.ckpt_path is not None and Path(trainer.ckpt_path).is_file():
            paths = [Path(trainer.ckpt_path)]
        if not paths or not pl_module.is_fitting or not trainer.is_global_zero:
            return
        latest = max(paths, key=lambda path: path.stat().st_mtime)
        option = self.resume_option(latest)
        plain_console().print(f"To resume, add {option}", soft_wrap=True)
        is_last = latest.name.startswith("last")
        exception.advice = f"resume with {'--ckpt_path last' if is_last else option}."


def _print_coverage(sets: Mapping[str, Coverage], stage: str) -> None:
    """Say what the printed scores cover. After a fit, these aren't the scores of validation."""
    for key, coverage in sets.items():
        if stage != "fit" or key in (SCORED, SCORED_HELD_OUT):
            plain_console().print(f"scored           {coverage}", soft_wrap=True)


def saved_checkpoints(trainer: L.Trainer) -> list[Path]:
    """Return the best and the last checkpoint that a fit has written."""
    paths: list[str] = []
    for callback in trainer.checkpoint_callbacks:  # type: ignore[attr-defined]
        if isinstance(callback, ModelCheckpoint):
            paths += [callback.best_model_path, callback.last_model_path]
    return [Path(path) for path in dict.fromkeys(paths) if Path(path).is_file()]
