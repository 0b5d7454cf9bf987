"""Summary of a run in three figures: speed, file size and difference to the float model."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from ptq4vm.matting.runtimes.description import has_description, read_description
from ptq4vm.matting.runtimes.sessions import RUNTIMES
from ptq4vm.model_files import MODEL_FILE
from ptq4vm.pipeline.report.averages import average_runs
from ptq4vm.pipeline.report.row_files import read_latencies, values_by_frame
from ptq4vm.pipeline.report.study import print_tables, seeds_of, study_tables
from ptq4vm.pipeline.timing import timing_of
from ptq4vm.results.advice import (
    better_start,
    checkpoint_of,
    failure_lines,
    fit_model,
    matte_command,
    network_option,
)
from ptq4vm.results.camera_noise import fog_without_people, worst_first
from ptq4vm.results.cells import one_line
from ptq4vm.results.clip_change import SETS, ClipChange
from ptq4vm.results.rows import ResultRow
from ptq4vm.results.run_folder import FRAMES, GPU, HELD_OUT_FRAMES, RunFolder
from ptq4vm.results.verdict import VERDICT, Timing, Verdict, leading_verdict
from ptq4vm.results.verdict_tables import describe_runtimes, verdict_lines
from ptq4vm.settings.qconfig import parse_bits, stored_weight_bits
from ptq4vm.utils.terminal import format_number, plain_console, ratio
from ptq4vm.video.listing import is_video

if TYPE_CHECKING:  # run folders are read without torch
    from ptq4vm.types import Speed

_CLEARLY_FASTER = 1.03
"""A smaller gain isn't worth the difference to float."""
_OUTPUTS = {("fgr", "pha"): " with the foreground", ("pha",): " for alpha alone"}


class Fact(NamedTuple):
    """One figure of a quantized model."""

    name: str
    figure: str
    detail: str


def summarise_run(run: RunFolder) -> dict[str, list[Fact]]:
    """Describe the final model of a finished run for each of its bits, by its leading file."""
    speeds = read_latencies(run)
    on_gpu = next((speed for speed in speeds if Path(speed.model).parent.name == GPU), None)
    summary = {}
    for bits, row in run.final.items():
        verdicts = run.verdicts(bits)
        file = _leading_file(run, row, verdicts, speeds)
        summary[bits] = [
            *_differences(run, row, file),
            *_limit(file),
            *_judged(file),
            *_result_row(run, row),
            *_mixed_bits(row),
            _speed(run, file),
            *_no_faster(run, file),
            *_speed_on_gpu(file.timing, on_gpu),
            _file_size(run, row, file),
            *_fog(run, row, file),
            *_changes(run.fit_of(row)),
            *_no_gain(run.fit_of(row), row),
        ]
    return summary


def _leading_file(
    run: RunFolder, row: ResultRow, verdicts: Sequence[Verdict], speeds: Sequence[Speed]
) -> Verdict:
    """Return the verdict that the summary leads with; one without clips if there is none."""
    file = leading_verdict(verdicts) or Verdict(MODEL_FILE, [])
    is_outdated = not verdicts and (run.files_folder(row.plan) / VERDICT).is_file()
    if file.sha256 or is_outdated:
        return file
    # Up to 0.11, times and sizes are only in speed.json.
    timed = {Path(speed.model).parent.name: speed for speed in speeds}
    if not {row.plan.lower(), "w32a32"} <= timed.keys():
        return file
    own, twin = timed[row.plan.lower()], timed["w32a32"]
    timing = timing_of(speeds, Path(own.model), Path(twin.model), run.record.get("size"))
    return replace(file, file=Path(own.model).name, size_mb=own.size_mb, timing=timing)


def _limit(file: Verdict) -> list[Fact]:
    if file.passed is None:
        return []
    if file.failures:
        return [Fact("limit", "fail", f"{file.file} has {file.failures[0]}")]
    limits = {"the mean": file.max_difference, "each clip": file.max_worst_clip}
    parts = [f"{limit:g} for {name}" for name, limit in limits.items() if limit is not None]
    return [Fact("limit", "pass", f"{' and '.join(parts)}, in times camera noise")]


def _judged(file: Verdict) -> list[Fact]:
    runtime, _, cpu = describe_runtimes([file]).partition(" on ")
    return [Fact("judged", runtime, f"on {cpu}")] if runtime else []


def _result_row(run: RunFolder, row: ResultRow) -> list[Fact]:
    if sum(bits == row.plan for bits, _ in run.fits) < 2:
        return []
    return [Fact("result", row.name, "the last fit of the recipe, which is the run's model")]


def _mixed_bits(row: ResultRow) -> list[Fact]:
    figure, _, detail = row.bits.removesuffix(")").partition(" (")
    return [Fact("bits", figure, detail)] if detail else []


def _speed(run: RunFolder, file: Verdict) -> Fact:
    timing = file.timing
    if timing is None:
        return Fact("speed", "not measured", _why_not_measured(run, file))
    size = "" if timing.size is None else f"{timing.size[0]}x{timing.size[1]} "
    baseline = f"{timing.float_ms:.0f} ms in {timing.float_precision}"
    if timing.float32_ms is not None and timing.float32_ms != timing.float_ms:
        baseline += f" and {timing.float32_ms:.0f} ms in float32"
    rate = f"{timing.fps:.{1 if timing.fps < 100 else 0}f} frames a second"
    rate += _OUTPUTS.get(timing.outputs, "")
    details = [f"{rate}, {timing.ms:.0f} ms per frame, {size}in {timing.runtime}"]
    details.append(
        f"float is ptq4vm's optimized export, not the authors' file, and takes {baseline}"
    )
    if timing.spread is not None:
        details.append("half of the rounds gave {:.2f} to {:.2f} times".format(*timing.spread))
    figure = f"{timing.float_ms / timing.ms:.2f} times as fast as float"
    return Fact("speed", figure, "; ".join(details))


def _no_faster(run: RunFolder, file: Verdict) -> list[Fact]:
    """Name the float export if quantization gains no speed, and say what it still saves."""
    timing = file.timing
    if timing is None or timing.float_ms >= _CLEARLY_FASTER * timing.ms:
        return []
    if timing.spread is None or timing.spread[1] >= _CLEARLY_FASTER:  # the machine may be busy
        return []
    path = run.folder / "w32a32" / file.file
    twin = f"the float export {path}" if path.is_file() or not run.is_fit else "a float export"
    saved = timing.float_mb - (file.size_mb or 0.0)
    saving = f"still saves {format_number(saved)} MB of" if saved > 0 else "saves no"
    place = " at OpenVINO's default precision" if timing.float_precision == "bfloat16" else ""
    detail = f"for speed, use {twin}{place}; quantization {saving} file size"
    return [Fact("advice", "the quantized model is no faster than float on this CPU", detail)]


def _why_not_measured(run: RunFolder, file: Verdict) -> str:
    target = run.target
    if file.target and file.target not in RUNTIMES:
        return f"ptq4vm runs no models in {file.target}"
    if "not_exported" in run.record:
        return str(run.record["not_exported"])
    if "exported" not in run.record:
        return "there is no exported model"
    if target is None or target in RUNTIMES:
        return "rerun the command to export and time the model"
    return f"ptq4vm runs no models in {target}"


def _speed_on_gpu(timing: Timing | None, float_model: Speed | None) -> list[Fact]:
    """Say whether the float model is faster on the GPU; nothing if that isn't clear."""
    if timing is None or float_model is None:
        return []
    times = f"{float_model.median_ms:.0f} ms per frame, {float_model.runtime}"
    low, high = timing.spread or (1.0, 1.0)
    if low / high <= float_model.median_ms / timing.ms <= high / low:
        return []
    if float_model.median_ms < timing.ms:
        return [Fact("GPU", "the float model is faster there", f"{times}; matte without --model")]
    return [Fact("GPU", "the quantized model is faster on the CPU", f"float {times}")]


def _file_size(run: RunFolder, row: ResultRow, file: Verdict) -> Fact:
    """Describe the size of the exported model, or of the checkpoint if there is none."""
    name, size, float_size = file.file, file.size_mb, file.timing.float_mb if file.timing else None
    if size is None:
        name, size = run.checkpoint(row.plan).name, row.cost.size_mb
        float_size = run.rows[0].cost.size_mb
    details = [name]
    if (smaller := ratio(float_size, size)) is not None:
        is_smaller = smaller > 1.05
        details.append(
            f"{smaller:.1f} times smaller than float" if is_smaller else "no smaller than float"
        )
    bits = row.bits.partition(" ")[0]
    stored = stored_weight_bits(bits) if Path(name).suffix not in (".tflite", ".pte") else 8
    if stored > parse_bits(bits)[0]:
        details.append(f"as large as with {stored}-bit weights")
    return Fact("file size", f"{format_number(size)} MB", "; ".join(details))


def _differences(run: RunFolder, row: ResultRow, file: Verdict) -> list[Fact]:
    """Return the difference of the result. A study leads with the mean over its seeds."""
    own, seeds = _difference(run, row, file), seeds_of(run, row)
    if len(seeds) < 2:
        return [own]
    average = average_runs([seeds])[-1]
    key = "held_out_noise_ratio" if "held_out_noise_ratio" in average.means else "noise_ratio"
    if key not in average.means:
        return [own]
    figure = f"{format_number(average.means[key])} ± {format_number(average.deviations[key])}"
    detail = f"{average.name}: mean and standard deviation of the checkpoints of {len(seeds)} seeds"
    mean = Fact("difference", f"{figure} times camera noise", detail)
    return [mean, own._replace(name="one seed", detail=f"{row.name}; {own.detail}")]


def _difference(run: RunFolder, row: ResultRow, file: Verdict) -> Fact:
    """Compare the exported model with camera noise; without one, the checkpoint."""
    clips = [clip for clip in file.clips if clip.difference is not None]
    times = file.difference
    mad = row.fidelity and row.fidelity.mad
    if times is not None:
        counted = _count(sum(clip.frames for clip in clips), len(clips))
        if any(clip.is_cut_short for clip in clips):
            counted += f", which have {file.coverage.all_frames}"
        scored = f"{file.file if file.sha256 else 'exported model'}, {counted}"
    else:
        times = row.noise_ratio
        if row.held_out is not None and _judged_by(run, row) == HELD_OUT_FRAMES:
            times, mad = row.held_out_noise_ratio, row.held_out.mad
        scored = f"checkpoint at its working size, {count_scored(run, row, _judged_by(run, row))}"
    ratios = rank_clips(run, row)
    if file.difference is not None:
        by_difference = sorted(clips, key=lambda clip: -(clip.difference or 0.0))
        ratios = {clip.name: clip.difference or 0.0 for clip in by_difference}
    if any(name.startswith("builtin_") for name in ratios):
        scored += ", made from one built-in photograph"
        if not run.is_fit and sum(other.plan == row.plan for other in run.rows) > 1:
            scored += ", which is too little to rank the methods"
    if times is None:
        figure = "not measured" if mad is None else f"{format_number(mad / 10)} % of alpha"
        return Fact("difference", figure, scored)
    if ratios:
        name, worst = next(iter(ratios.items()))
        scored = f"{format_number(worst)} on the worst clip, {name.rpartition('/')[2]}; {scored}"
    return Fact("difference", f"{format_number(times)} times camera noise", scored)


def _judged_by(run: RunFolder, row: ResultRow) -> str:
    """Return the suffix of the values by which a checkpoint is judged."""
    return HELD_OUT_FRAMES if run.fit_of(row).is_fit and row.held_out is not None else FRAMES


def rank_clips(run: RunFolder, row: ResultRow) -> dict[str, float]:
    """Return the difference of a checkpoint in times camera noise by clip, the worst first."""
    suffix = _judged_by(run, row)
    errors = values_by_frame(run.row_path(row), suffix)
    return worst_first(errors, values_by_frame(run.noise_path(row), suffix))


def _fog(run: RunFolder, row: ResultRow, file: Verdict) -> list[Fact]:
    """Say how much alpha the model has in clips without people; nothing without such clips."""
    fog = {clip.name: clip.fog for clip in file.clips if clip.fog is not None}
    if not file.clips:
        fog = fog_without_people(
            values_by_frame(run.row_path(row)), values_by_frame(run.noise_path(row))
        )
    if not fog:
        return []
    name = max(fog, key=lambda name: fog[name])
    detail = f"in {name}, which shows nobody"
    if not any(clip.name == name and clip.difference is not None for clip in file.clips):
        detail += "; it doesn't count in the difference"
    return [Fact("fog", f"{format_number(fog[name] / 10)} % of alpha", detail)]


def _changes(run: RunFolder) -> list[Fact]:
    """Compare a fit's result with the model that it started from, on each set of clips."""
    facts = []
    for name, title in SETS.items():
        if fields := run.record.get("changes", {}).get(name):
            change = ClipChange(**fields)
            facts.append(Fact(title, change.conclusion, f"against the start: {change.evidence}"))
    return facts


def _no_gain(run: RunFolder, row: ResultRow) -> list[Fact]:
    """Say so if fine-tuning hasn't improved the model that it started from."""
    if run.record.get("kept_start"):
        return [Fact("no gain", "the model is the start of this fit", "it is closer to float")]
    if run.record.get("better_start"):
        detail = f"this fit made it worse; its own model is {run.checkpoint(row.plan).name}"
        return [Fact("no gain", "keep the original model", detail)]
    if run.is_fit:
        return []
    *_, last = (each for each in run.rows if each.plan == row.plan)  # of a run up to 0.10
    if run.record.get("result_rows", {}).get(row.plan, last.method) != last.method:
        detail = f"{last.name} made it worse"
        if row.noise_ratio and last.noise_ratio:
            before, after = format_number(row.noise_ratio), format_number(last.noise_ratio)
            detail += f", from {before} to {after} times camera noise"
        detail += f"; that model is {row.plan.lower()}/{last.method}.safetensors"
        return [Fact("no gain", f"the result is the start, {row.name}", detail)]
    start = better_start(run, row)
    if start is None:
        return []
    before, after = format_number(start.noise_ratio), format_number(row.noise_ratio)
    change = f"from {before} to {after} times camera noise; " if row.noise_ratio else ""
    return [Fact("no gain", "keep the original model", f"{change}{checkpoint_of(run, start)}")]


def count_scored(run: RunFolder, row: ResultRow, suffix: str = FRAMES) -> str:
    """Return on how many frames and clips a row was scored, in words."""
    clips = values_by_frame(run.row_path(row), suffix)
    frames = 0
    for metrics in clips.values():
        frames += max(len(values) for values in metrics.values())
    return _count(frames, len(clips))


def _count(frames: int, clips: int) -> str:
    of_clips = "of 1 clip" if clips == 1 else f"of {clips} clips"
    return f"1 frame {of_clips}" if frames == 1 else f"{frames} frames {of_clips}"


def table_rows(run: RunFolder) -> list[ResultRow]:
    """Return the rows of a run's table. With exported files, sizes are in the table of those."""
    if not any(verdict.size_mb for verdict in run.all_verdicts()):
        return list(run.rows)
    return [row._replace(cost=row.cost._replace(size_mb=None)) for row in run.rows]


def summary_lines(run: RunFolder) -> list[str]:
    """Return the summary of a finished run for the terminal, with the next command to type."""
    console = plain_console()
    with console.capture() as captured:
        print_tables(study_tables(run), console)
    lines = captured.get().splitlines()
    for bits, facts in summarise_run(run).items():
        if run.has_several_bits:
            lines.append(f"model       {run.folder / bits.lower()}")
        for fact in facts:
            detail = f" ({fact.detail})" if fact.detail else ""
            lines.append(one_line(f"{fact.name:11} {fact.figure}{detail}"))
    verdicts = run.all_verdicts()
    if len(verdicts) > 1:
        lines += ["", *verdict_lines(verdicts), ""]
    lines += [f"scored      {coverage}" for coverage in run.coverage.values()]
    for coverage in dict.fromkeys(verdict.coverage for verdict in verdicts):
        lines.append(f"            exported files on {coverage}")
    if run.has_several_bits and run.smallest_passing is not None:
        lines.append(f"smallest    {run.folder / run.smallest_passing.lower()} passes the limit")
    lines.append(f"report      {run.folder / 'report.html'}")
    failures = failure_lines(run.named_verdicts(run.best_bits))
    return lines + (failures or [f"next        {next_command(run)}"])


def next_command(run: RunFolder) -> str:
    """Return the command that mattes one of the run's clips with its best model."""
    bits = run.best_bits
    model = run.folder / bits.lower() if run.has_several_bits else run.folder
    row = run.final.get(bits)
    if row is not None and (start := better_start(run, row)) is not None:
        model = Path(str(checkpoint_of(run, start)))
    if run.is_fit:
        model = fit_model(run)
    released = run.released(bits)
    if any(each.passed is False for each in run.verdicts(bits)) and released and released[0].passed:
        model = run.files_folder(bits) / released[0].file  # `matte` could pick the failed file
    path = run.folder / run.record.get("exported", {}).get(bits, "")
    mask = read_description(path).get("mask") if has_description(path) else run.record.get("mask")
    return matte_command(_example_clip(run), model, mask, network_option(run))


def _example_clip(run: RunFolder) -> str:
    """Return a held-out video, or the only one; CLIP if the run had no videos."""
    data = run.settings["data"]
    sources = [source for source in data.get("sources", ()) if isinstance(source, dict)]
    folders = [source["videos"] for source in sources if source.get("videos")]
    if not folders:
        return "CLIP"
    place = run.data_root / folders[0]
    clips = [place] if place.is_file() else []
    clips += sorted(filter(is_video, run.data_root.glob("held_out/*")))
    for pattern in data.get("held_out", ()):
        clips += [*place.glob(pattern), *place.glob(f"{pattern}.*")]
    return str(clips[0]) if clips else "CLIP"
