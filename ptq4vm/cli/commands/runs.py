"""Commands on run folders: `adapt`, `release`, `report`, `runs` and `compare`."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import chain
from pathlib import Path

from ptq4vm.parsing.options import command, console, parse_list, parse_size
from ptq4vm.pipeline.report.comparison import compare_runs, list_runs
from ptq4vm.pipeline.report.evaluations import read_evaluations
from ptq4vm.pipeline.report.run_files import run_files
from ptq4vm.results.advice import failure_lines
from ptq4vm.results.repetitions import is_same_experiment
from ptq4vm.results.run_folder import RunFolder
from ptq4vm.results.run_index import find_finished, read_finished_run, read_index, read_runs, run_of
from ptq4vm.results.verdict import read_verdicts, require_passed
from ptq4vm.results.verdict_tables import verdict_lines
from ptq4vm.utils.overwrite import require_not_inputs

# PyTorch takes seconds to import, so it is imported inside the functions that need it.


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

    The result suits this clip and other clips of the same scene. Run the same command to resume
    after an interruption. If fine-tuning doesn't lower the error, the result is the original model.
    The last line of output is the command to matte with the result.

    Args:
        model: quantized checkpoint, or a run folder that contains one
        clip: a video file or a folder of frames
        output: run folder; by default a new one, runs/adapt
        steps: optimization steps, rounded up to whole passes over the sequences
        weights: weights of the float model, official or a file; by default the weights that the
            model was made from
        accelerator: Lightning's accelerator, e.g. cpu or gpu
    """
    from ptq4vm.pipeline import adapt

    result = adapt(model, clip, output, steps, weights, {"accelerator": accelerator})
    console.print(str(result), soft_wrap=True)


@command
def run_release(
    run: Path,
    *,
    data: Path | None = None,
    target: str | None = None,
    max_difference: float | None = None,
    max_worst_clip: float | None = None,
    frames: int | None = None,
    weights: Path | None = None,
    size: str | None = None,
) -> None:
    """Export, time and judge the model of a finished fit or run, and write its report.

    This is what `ptq4vm quantize` does after its fits. The files go next to the model, and are
    judged on held-out clips. Rerun the command to add a target, or to change the clips or a limit.
    If the fit has a W&B run, the verdict goes there too.

    Args:
        run: folder of a fit or run; if it contains several, the last to finish is used
        data: a video or a folder of clips that the fit hasn't seen; by default its held-out clips
        target: one or more of openvino, onnxruntime, litert and executorch, as in "[openvino,
            litert]"; or tensorrt. By default the target that the model was calibrated for
        max_difference: limit on each file's mean difference to float, in multiples of camera noise;
            the exit status is 3 if a file fails
        max_worst_clip: limit on each single clip; by default three times --max_difference
        frames: most frames to judge of each clip; by default 60, and the warm-up of a long memory
        weights: file of the float weights, if it has moved
        size: height x width for which speed is measured, and of files of one size; by default
            720x1280
    """
    frame = None if size is None else parse_size(size)
    run = find_finished(run).folder  # a wrong folder fails before the slow imports
    from ptq4vm.pipeline import release_run

    result = release_run(
        run,
        data=data,
        weights=weights,
        target=parse_list(target),
        max_difference=max_difference,
        max_worst_clip=max_worst_clip,
        frames=frames,
        size=frame,
    )
    console.print(str(result), soft_wrap=True)
    if result.passed is False:
        require_passed(result.verdicts)


@command
def run_report(run: Path, *, out: Path | None = None, overwrite: bool = False) -> None:
    """Write the report of a finished run or fit, with frames of its evaluation clips.

    Files that `ptq4vm export` has written into its folder are timed and judged too. For new
    files and a limit, see `ptq4vm release`.

    Args:
        run: folder of a run or fit; if it contains several, the last to finish is used
        out: HTML file; by default RUN/report.html
        overwrite: replace that file even if ptq4vm didn't write it
    """
    run = find_finished(run).folder
    from ptq4vm.pipeline import report_run

    path, problem = report_run(run, out, overwrite)
    if problem is not None:
        console.print(f"no frames   {problem}", style="yellow", soft_wrap=True)
    finished = read_finished_run(run)
    if verdicts := finished.all_verdicts():
        lines = verdict_lines(verdicts) + failure_lines(finished.named_verdicts(finished.best_bits))
        console.print("\n".join(lines), soft_wrap=True)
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
    *runs: Path,
    json: Path | None = None,
    csv: Path | None = None,
    latex: Path | None = None,
    overwrite: bool = False,
) -> None:
    """Compare finished runs, or results of `evaluate`, in one table.

    Runs that differ only in their seed count as one, with mean and standard deviation. The table
    shows the settings that differ between rows, and says if they were scored on different clips.
    Fits are paired by seed with their start, and with the first fit: of all, of their bits, and of
    that start. Runs of `quantize` also show the verdicts on their exported files.

    Args:
        runs: run folders, folders of fits, folders with several of them, or JSON files of
            `evaluate`, whose rows are named after the file
        json: write all results and settings to this file
        csv: write the means, deviations and paired changes to this file
        latex: write the tables to this file, for \\input in a paper
        overwrite: replace these files even if ptq4vm didn't write them
    """
    require_not_inputs([json, csv, latex], chain.from_iterable(map(run_files, runs)))
    finished, others = read_runs([path for path in runs if not path.is_file()])
    files = dict.fromkeys(path for path in runs if path.is_file())
    evaluations = [result for path in files for result in read_evaluations(path)]
    compare_runs([*finished, *evaluations], console, json, csv, latex, overwrite)
    _print_verdicts(finished)
    for run in others:
        if not any(_has_resumed(other, run) for other in finished):
            state = "has no scores" if run.record.get("finished") else "is unfinished"
            line = f"Left out: {run.folder}, with seed {run.record.get('seed')}, {state}."
            console.print(line, style="yellow", soft_wrap=True)


def _print_verdicts(fits: Sequence[RunFolder]) -> None:
    """Print the verdicts on the exported files of the runs that these fits are rows of."""
    verdicts = []
    for run in dict.fromkeys(filter(None, (run_of(fit.folder) for fit in fits))):
        for bits in map(str.lower, read_index(run).fits):
            for verdict in read_verdicts(run / bits):
                verdicts.append(replace(verdict, file=f"{run.name}/{bits}/{verdict.file}"))
    if verdicts:
        console.print("\n".join(["", *verdict_lines(verdicts)]), soft_wrap=True)


def _has_resumed(finished: RunFolder, stopped: RunFolder) -> bool:
    """Return True if a finished fit resumed or repeated a stopped fit, and so supersedes it."""
    has_same_seed = finished.record.get("seed") == stopped.record.get("seed")
    return has_same_seed and is_same_experiment(finished, stopped)
