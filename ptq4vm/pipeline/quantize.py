"""`quantize`: run the fits of a recipe, then export the result and write its report."""

import os
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import chain, count
from pathlib import Path
from typing import Any

import torch

from ptq4vm.calibration import make_teacher
from ptq4vm.data import VideoMattingDataModule
from ptq4vm.errors import PTQ4VMError
from ptq4vm.fit.phase_cli import PhaseCLI
from ptq4vm.fit.python_options import PythonOptions
from ptq4vm.model_files import MODEL_FILE
from ptq4vm.models.base import MattingModel, on_cpu
from ptq4vm.models.devices import full_float32
from ptq4vm.phases.fitting.resume_fingerprint import fit_seed
from ptq4vm.phases.fitting.seeds import SEEDS, isolated_seed
from ptq4vm.pipeline.export import choose_size, export_and_benchmark
from ptq4vm.pipeline.report import load_networks, write_report
from ptq4vm.pipeline.row_loader import RowLoader
from ptq4vm.pipeline.rows import read_recipe
from ptq4vm.pipeline.run_fits import FolderTaken, RecipeFits
from ptq4vm.pipeline.scoring.exported import evaluate_exports
from ptq4vm.recipes import DEFAULT_RECIPE, find_recipe
from ptq4vm.reporting.page import REPORT, PlayedClip
from ptq4vm.reporting.run_folder import RunFolder
from ptq4vm.reporting.run_index import read_finished_run, read_index, write_index
from ptq4vm.reporting.summary import summary_lines
from ptq4vm.settings.defaults import AUTO
from ptq4vm.settings.export import TargetName
from ptq4vm.settings.qconfig import canonical_bits
from ptq4vm.utils import distributed
from ptq4vm.utils.progress import WorkBar, print_notes
from ptq4vm.utils.quiet import quiet_lightning, short_warnings
from ptq4vm.video import require_size


@dataclass(frozen=True, repr=False)
class QuantizeResult:
    """Result of :func:`quantize`. Printed, or in a notebook, it shows the summary of the run."""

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
        """The exported models, by bits; empty without an export."""
        return {bits: self.folder / name for bits, name in read_index(self.folder).exported.items()}

    @property
    def report(self) -> Path:
        """The report, an HTML file."""
        return self.folder / REPORT

    def __repr__(self) -> str:
        try:
            return "\n".join(summary_lines(self.run))
        except PTQ4VMError:  # debuggers call this too, and the folder may be gone
            return f"QuantizeResult(folder={self.folder!r})"


def quantize(
    network: str | MattingModel | None = None,
    data: VideoMattingDataModule | str | Path | None = None,
    *,
    recipe: str | Path = DEFAULT_RECIPE,
    bits: str | Sequence[str] | None = None,
    target: TargetName | None = None,
    size: tuple[int, int] | None = None,
    export: bool = True,
    output: str | Path | None = None,
    options: Mapping[str, Any] | Sequence[str] = (),
) -> QuantizeResult:
    """Quantize a model, compare it with the float model, and measure its speed.

    Repeating a call resumes an interrupted run, or returns the result of a finished run.

    Args:
        network: name of the model, or the float model itself; by default RVM.
        data: a video or a folder of clips; by default the built-in clips. A datamodule replaces the
            data settings of the recipe.
        recipe: name of a recipe, such as ``quick``, or a YAML file.
        bits: one or more of W8A8, W4A8, W4A4, ...; by default those of the recipe. ``auto`` chooses
            the bits of each layer by its sensitivity, at the total cost of W4A4.
        target: runtime of the result; by default OpenVINO.
        size: frame height and width for the speed benchmark. Defaults to 720x1280, or to the clip
            size if the model doesn't downsample frames. An explicit size also exports fixed-size
            models for other programs.
        export: export the models and measure their speed. Repeating the call with True adds that.
        output: run folder; by default ``runs/RECIPE``, with a number if that has another run.
        options: options of `fit`, as for :func:`ptq4vm.load_fit`, or as a command line.

    Raises:
        PTQ4VMError: Options or data are invalid, ``output`` has another run, or the export fails.

    Example:
        >>> from ptq4vm import quantize
        >>> result = quantize("rvm_mobilenetv3", "clips", recipe="quick")  # doctest: +SKIP
        >>> result.checkpoints  # doctest: +SKIP
        {'W8A8': PosixPath('runs/quick/w8a8/quantized.safetensors')}
    """
    if size is not None:
        require_size(*size)
        if not export:
            raise PTQ4VMError("size is for exported models. Leave it out, or set export to true.")
    datamodule = data if isinstance(data, VideoMattingDataModule) else None
    named = {"network": network, "model.target": target, "data.root": None if datamodule else data}
    given: dict[str, Any] = {key: value for key, value in named.items() if value is not None}
    objects = PythonOptions({**given, **options} if isinstance(options, Mapping) else given)
    argv = objects.argv if isinstance(options, Mapping) else [*objects.argv, *options]

    if bits is not None and any(arg.startswith("--model.qconfig.bits") for arg in argv):
        raise PTQ4VMError("Give only one of --bits and --model.qconfig.bits.")

    is_seeded = datamodule is not None or "PL_GLOBAL_SEED" in os.environ
    seed = fit_seed(datamodule) % SEEDS if is_seeded else None
    path = find_recipe(recipe)
    loader = RowLoader(read_recipe(path), argv, objects, datamodule, seed)
    labels = _list_bits(loader.default_bits() if bits is None else bits)
    return run_rows(loader, labels, output, Path("runs", path.stem), export, size)


@quiet_lightning()
@short_warnings()
@isolated_seed()
@full_float32()
def run_rows(
    loader: RowLoader,
    bits: Sequence[str],
    output: str | Path | None,
    default: Path,
    export: bool = True,
    size: tuple[int, int] | None = None,
) -> QuantizeResult:
    """Fit, export and report in ``output``, or else in a numbered folder like ``default``."""
    numbered = chain([default], (default.with_name(f"{default.name}_{n}") for n in count(2)))
    fits, threads = RecipeFits(loader, bits, export, size), torch.get_num_threads()
    for folder in numbered if output is None else [Path(output).expanduser()]:
        with ExitStack() as held:
            try:
                cli = fits.run(folder, held)
            except FolderTaken:
                if output is not None:
                    raise
                print_notes([f"folder      {folder} has another run"])
                continue
            # Rank 0 does the rest. The other ranks exit, and free their GPUs.
            is_first = distributed.rank() == 0
            distributed.leave()
            if is_first:
                torch.set_num_threads(threads)  # Lightning has split them among the ranks
                _export_and_report(folder, cli, export, size)
            break
    return QuantizeResult(folder)


def _list_bits(bits: str | Sequence[str]) -> list[str]:
    given = [bits] if isinstance(bits, str) else bits
    labels = [name if name == AUTO else canonical_bits(name) for name in given]
    if not labels or len(set(labels)) < len(labels):
        raise PTQ4VMError(f"Expected at least one of bits, each once, got {list(given)}.")
    return labels


def _export_and_report(
    folder: Path, cli: PhaseCLI, export: bool, size: tuple[int, int] | None
) -> None:
    """Make the exported models and the report, unless the folder has them."""
    index, result = read_index(folder), QuantizeResult(folder)
    has_files = bool(result.models) and all(path.is_file() for path in result.models.values())
    needs_export = export and not (has_files and size in (None, index.size))
    if not needs_export and result.report.is_file():
        return
    teacher, data = on_cpu(cli.model.teacher), cli.datamodule
    data.attach(make_teacher(teacher))  # a reused fit hasn't done that
    networks = load_networks(result.run)
    played: list[PlayedClip] = []
    try:
        if needs_export:
            print_notes(["export      exporting the models and measuring their speed"])
            played = _export(folder, networks, teacher, data, size)
    finally:  # the report of the fits is useful after a failed export too
        write_report(result.run, data, teacher, networks, played)


def _export(
    folder: Path,
    networks: dict[str, MattingModel],
    teacher: MattingModel,
    data: VideoMattingDataModule,
    size: tuple[int, int] | None,
) -> list[PlayedClip]:
    """Export, time and score the models. Return the clips that were matted for the report."""
    target: Any = read_finished_run(folder).target
    timed = size or choose_size(teacher, data.size)
    with WorkBar(transient=True) as bar:
        files = export_and_benchmark(
            folder, networks, teacher, target, timed, bar, for_other_programs=size is not None
        )
        played = evaluate_exports(files, folder / "w32a32" / MODEL_FILE, teacher, data, bar)
    exported = {bits: path.relative_to(folder).as_posix() for bits, path in files.items()}
    write_index(folder, replace(read_index(folder), exported=exported, size=timed))
    return played
