"""Commands on run folders: `adapt`, `report`, `runs` and `compare`."""

from collections.abc import Sequence
from pathlib import Path

from ptq4vm.cli.common import command, console
from ptq4vm.reporting import compare_runs, list_runs, read_run
from ptq4vm.reporting.run_folder import RunFolder, find_runs, is_run, require_finished

# PyTorch takes seconds to import, so only the functions that need it do.


@command
def run_adapt(
    model: Path,
    clip: Path,
    *,
    output: Path | None = None,
    steps: int = 90,
    weights: str | None = None,
    accelerator: str = "auto",
) -> None:
    """Fine-tune a quantized model on the clip you want to matte, without labels.

    The result is for this clip and others of its scene. Run the same command to resume after an
    interruption. The last line has the command that mattes with the result, or with the original
    model if that is as good.

    Args:
        model: quantized checkpoint, or run folder of one
        clip: a video file or a folder of frames
        output: run folder; by default a new one, runs/adapt
        steps: optimization steps, rounded up to whole passes over the sequences
        weights: weights of the float model, official or a file; by default those that the model
            was made from
        accelerator: Lightning's accelerator, e.g. cpu or gpu
    """
    from ptq4vm.cli.devices import print_device, trainer_device
    from ptq4vm.cli.quantize_job import print_result
    from ptq4vm.pipeline import adapt

    print_device(trainer_device(accelerator))
    trainer = {"accelerator": accelerator}
    print_result(adapt(model, clip, output, steps, weights, trainer), verbose=True)


@command
def run_report(run: Path, *, out: Path | None = None) -> None:
    """Write the report of a finished run or fit, with frames of its evaluation clips.

    Args:
        run: folder of a run or fit; of a folder with several, the one that finished last
        out: HTML file; by default RUN/report.html
    """
    latest = max(_read_finished([run]), key=lambda found: found.record.get("finished") or "")
    require_finished(latest)  # before PyTorch is imported, which takes seconds
    from ptq4vm.pipeline import report_run

    path, problem = report_run(latest.folder, out)
    if problem is not None:
        console.print(f"no frames   {problem}", style="yellow", soft_wrap=True)
    console.print(f"report      {path}", soft_wrap=True)


@command
def run_runs(folder: Path) -> None:
    """List the runs of `ptq4vm quantize` and `fit` below a folder.

    Args:
        folder: folder to search, e.g. runs
    """
    list_runs(folder, console)


@command
def run_compare(
    *runs: Path, json: Path | None = None, csv: Path | None = None, latex: Path | None = None
) -> None:
    """Compare finished runs in one table.

    Runs that differ only in their seed count as one, with mean and standard deviation.

    Args:
        runs: run folders, folders of fits, or folders with several of them
        json: write all results and settings to this file
        csv: write the means and deviations to this file
        latex: write the table to this file, for \\input in a paper
    """
    compare_runs(_read_finished(runs), console, json, csv, latex)


def _read_finished(folders: Sequence[Path]) -> list[RunFolder]:
    """Read runs; a folder that isn't one stands for the finished runs below it."""
    runs = []
    for folder in folders:
        below = [] if is_run(folder) else [read_run(path) for path in find_runs(folder)]
        runs += [run for run in below if run.rows] or [read_run(folder)]
    return runs
