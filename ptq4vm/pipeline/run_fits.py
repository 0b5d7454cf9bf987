"""Run the rows of a recipe in a run folder, one fit after the other."""

import shutil
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from ptq4vm.calibration.sensitivity import BASE_BITS
from ptq4vm.deploy.dry_run import check_exportable
from ptq4vm.errors import OutputError, PTQ4VMError, differences
from ptq4vm.fit.command import identify_fit, run_phase, start_ranks
from ptq4vm.fit.launch import runs_command_in_each_rank
from ptq4vm.fit.phase_cli import PhaseCLI
from ptq4vm.fit.resume import can_skip, identify, list_fits, list_saved
from ptq4vm.model_files import FINAL_CHECKPOINT, FITS, RECORD, SLIM_CHECKPOINT
from ptq4vm.phases.fitting.requeue import requeue_on_signal
from ptq4vm.phases.fitting.trainer_checks import is_fast_dev_run
from ptq4vm.phases.loggers import name_wandb_run
from ptq4vm.pipeline.auto_bits import choose_layer_bits
from ptq4vm.pipeline.export import require_target_runtime
from ptq4vm.pipeline.row_loader import RowLoader
from ptq4vm.reporting.run_folder import SETTINGS
from ptq4vm.reporting.run_index import RunIndex, read_index, write_index
from ptq4vm.settings.defaults import AUTO
from ptq4vm.settings.export import ExportOptions
from ptq4vm.utils import distributed
from ptq4vm.utils.files import atomic_write, locked
from ptq4vm.utils.overwrite import require_replaceable
from ptq4vm.utils.progress import print_notes

_FLOAT = "W32A32"


class FolderTaken(PTQ4VMError):
    """The folder has another run, or another process works in it."""


def run_fits(
    loader: RowLoader,
    bits: Sequence[str],
    folder: Path,
    held: ExitStack,
    export: bool,
    size: tuple[int, int] | None,
) -> PhaseCLI:
    """Fit each row for each of the bits, unless the folder has that fit. All ranks call this.

    Args:
        loader: loads the rows.
        bits: such as ``W8A8``, or ``auto``.
        folder: run folder. It gets the fits, their index, and the last row's model for each bits.
        held: receives the lock on the folder.
        export: check before the first fit that the models can be exported.
        size: the frame size of that export.

    Returns:
        The last row's fit, which has the float model and the clips.

    Raises:
        FolderTaken: Nothing was fitted.
    """
    plan = {label: list(loader.rows) for label in bits}
    models: dict[tuple[str, str], Path] = {}
    for label in bits:
        for name, row in loader.rows.items():
            if loader.is_slim(name) and label != bits[0]:
                models[label, name] = models[bits[0], name]
                continue
            root = folder / (_FLOAT if loader.is_slim(name) else label).lower() / name
            start = None if row.start is None else models[label, row.start]
            cli, sensitivity = _load(loader, name, label, root, start)
            if export and loader.takes_bits(name) and label == bits[0]:
                _require_exportable(cli, size)
            if not models:
                held.enter_context(requeue_on_signal(vars(cli.config_init.trainer)))
                _on_main_or_taken(_claim, folder, plan, cli, held)
            models[label, name] = _fit_or_reuse(cli, root, folder)
            if sensitivity is not None:
                distributed.run_on_main(_copy, sensitivity, root.with_name("sensitivity.json"))
    if cli.model.qconfig is None:
        raise PTQ4VMError("The last row gives a float model. Add a row that quantizes it.")
    distributed.run_on_main(_write_result, folder, plan, models)
    return cli


def _load(
    loader: RowLoader, name: str, label: str, root: Path, start: Path | None
) -> tuple[PhaseCLI, Path | None]:
    """Load a row with these bits. Also return the file of sensitivities, if they chose the bits."""
    bits = BASE_BITS if label == AUTO else label
    options: dict[str, object] = {"model.qconfig.bits": bits} if loader.takes_bits(name) else {}
    cli = loader.load(name, root, start, options)
    if is_fast_dev_run(cli.trainer) or not cli.trainer.limit_val_batches:
        raise PTQ4VMError(
            "quantize needs the model and the scores of each fit. Leave out "
            "--trainer.fast_dev_run and --trainer.limit_val_batches 0, or use `ptq4vm fit`."
        )
    if cli.model.model_bits not in (bits, _FLOAT):
        raise PTQ4VMError(f"The row {name} has {cli.model.model_bits}, but the run has {label}.")
    start_ranks(cli)
    if runs_command_in_each_rank(cli.trainer):
        cli.trainer.strategy.setup_environment()  # so that rank 0 can decide for all
        distributed.register_ranks()
    if label != AUTO or not loader.takes_bits(name):
        return cli, None
    options["model.qconfig.layer_bits"], sensitivity = choose_layer_bits(cli)
    return loader.load(name, root, start, options), sensitivity


def _require_exportable(cli: PhaseCLI, size: tuple[int, int] | None) -> None:
    target = cli.model.hparams.get("target")
    require_target_runtime(target, size)
    if target is not None:
        check_exportable(cli.model.teacher, ExportOptions(target))


def _on_main_or_taken(work: Callable[..., Any], *arguments: Any) -> Any:
    """Run ``work`` on rank 0, and give all ranks its result or its `FolderTaken`."""

    def attempt() -> Any:
        try:
            return work(*arguments)
        except FolderTaken as error:
            return error

    result = distributed.broadcast_from_main(attempt)
    if isinstance(result, FolderTaken):
        raise result
    return result


def _claim(folder: Path, plan: dict[str, list[str]], cli: PhaseCLI, held: ExitStack) -> None:
    """Lock the folder, and mark it as that of a run with these rows."""
    cli.model.check(cli.trainer, cli.datamodule, "fit")  # wrong data must leave no folder behind
    if (folder / SETTINGS).is_file() or (folder / RECORD).is_file():
        raise FolderTaken(f"{folder} has another run. Choose another --output.")
    try:
        held.enter_context(locked(folder, folder=True))
    except OutputError as error:
        if error.path != folder:
            raise
        raise FolderTaken(str(error)) from None
    if (folder / FITS).is_file() and list_fits(folder):
        if read_index(folder).rows != plan:
            raise FolderTaken(f"{folder} has a run of other rows or bits. Choose another --output.")
        return
    places = [folder / label.lower() / FINAL_CHECKPOINT for label in plan]
    require_replaceable(places, lambda _: False)
    write_index(folder, RunIndex(plan))


def _fit_or_reuse(cli: PhaseCLI, root: Path, folder: Path) -> Path:
    """Return the model of a row: that of a finished fit with its fingerprint, or of a new fit."""
    model, resumed = _on_main_or_taken(_find_earlier, cli, root, folder)
    row = root.relative_to(folder).as_posix()
    if model is not None:
        print_notes([f"row         {row} was finished before, in {model.parent}"])
        return model  # type: ignore[no-any-return]
    print_notes([f"row         {row}"])
    cli.trainer.ckpt_path = resumed
    name_wandb_run(
        cli.trainer.loggers, f"{folder.name}/{row}", folder.name, type(cli.model).__name__
    )
    run_phase(cli)
    return cli.model.output  # type: ignore[no-any-return]


def _find_earlier(cli: PhaseCLI, root: Path, folder: Path) -> tuple[Path | None, Path | None]:
    """Return the model of the row's finished fit, or else the checkpoint of its stopped fit."""
    records = list_fits(root)
    if not records:
        return None, None
    identity = identify_fit(cli)
    same = [fit for fit, record in records.items() if identify(record) == identity]
    if not same:
        changed = differences(identify(next(iter(records.values()))), identity)
        raise FolderTaken(f"{folder} has another run ({changed}). Choose another --output.")
    newest, record = same[0], records[same[0]]
    model = newest / (SLIM_CHECKPOINT if cli.model.qconfig is None else FINAL_CHECKPOINT)
    if can_skip(record) and model.is_file():
        return model, None
    if read_index(folder).fits:
        reason = "your classes may have changed" if model.is_file() else f"{model} is gone"
        raise FolderTaken(f"{folder} has a finished run, but {reason}. Choose another --output.")
    checkpoints = [] if record.get("finished") else list_saved(root, "last", "hpc")
    return None, next((path for path in checkpoints if path.parents[1] in same), None)


def _write_result(
    folder: Path, plan: dict[str, list[str]], models: dict[tuple[str, str], Path]
) -> None:
    fits: dict[str, dict[str, str]] = {label: {} for label in plan}
    for (label, name), model in models.items():
        fits[label][name] = model.parent.resolve().relative_to(folder.resolve()).as_posix()
    for label, names in plan.items():
        result = folder / label.lower() / FINAL_CHECKPOINT
        if not read_index(folder).fits or not result.is_file():
            _copy(models[label, names[-1]], result)
    if not read_index(folder).fits:
        write_index(folder, RunIndex(plan, fits))


def _copy(source: Path, target: Path) -> None:
    with atomic_write(target) as part:
        shutil.copyfile(source, part)
