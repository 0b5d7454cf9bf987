"""Verdicts as tables, for the terminal, the report and trackers."""

from collections.abc import Sequence
from typing import Any

from ptq4vm.results.cells import one_line
from ptq4vm.results.verdict import Verdict, verdict_row
from ptq4vm.settings.targets import TARGETS
from ptq4vm.utils.terminal import Cells, format_number


def verdict_cells(verdicts: Sequence[Verdict]) -> Cells:
    """Return a table with a row for each file."""
    return _cells([verdict_row(verdict) for verdict in verdicts])


def clip_cells(verdict: Verdict) -> Cells:
    """Return a table with a row for each clip of a file, the worst first."""
    rows = []
    for clip in verdict.worst_first:
        note = "nobody in it" if clip.fog is not None else "noise below the floor"
        frames = f"{clip.frames} of {clip.all_frames}" if clip.is_cut_short else str(clip.frames)
        row = {
            "clip": clip.name,
            "size": f"{clip.size[1]}×{clip.size[0]}",
            "frames": frames,
            "difference": clip.difference,
            "foreground": clip.foreground,
            "flicker": clip.flicker,
            "note": note if clip.is_quiet else None,
        }
        rows.append(row)
    return _cells(rows)


def _cells(rows: Sequence[dict[str, Any]]) -> Cells:
    """Format rows of values by heading. Columns without a value are left out."""
    headings = [heading for heading in rows[0] if any(row[heading] is not None for row in rows)]
    body = []
    for row in rows:
        values = [row[heading] for heading in headings]
        body.append([one_line(x) if isinstance(x, str) else format_number(x) for x in values])
    return headings, body


def describe_runtimes(verdicts: Sequence[Verdict]) -> str:
    """Say in which runtimes and on which CPUs files were judged; empty if that wasn't stored."""
    runtimes_by_cpu: dict[str, dict[str, None]] = {}
    for verdict in verdicts:
        if verdict.runtime not in TARGETS:
            continue
        version = verdict.runtime_version.partition("-")[0]  # without OpenVINO's build number
        runtime = f"{TARGETS[verdict.runtime].title} {version}"
        if verdict.target in TARGETS and verdict.target != verdict.runtime:
            runtime += f" (not in {TARGETS[verdict.target].title})"
        cpu = ", ".join(filter(None, [verdict.cpu_name, verdict.cpu]))
        runtimes_by_cpu.setdefault(cpu, {})[runtime] = None
    places = [f"in {', '.join(runtimes)} on {cpu}" for cpu, runtimes in runtimes_by_cpu.items()]
    return "; ".join(places)


def verdict_lines(verdicts: Sequence[Verdict], by_clip: bool = False) -> list[str]:
    """Return the table of the files for the terminal, after their tables of clips."""
    lines = []
    for verdict in verdicts if by_clip else ():
        lines += [f"{one_line(verdict.file)}:", *_aligned(clip_cells(verdict)), ""]
    lines += _aligned(verdict_cells(verdicts))
    lines.append("Scores are multiples of camera noise; lower is better.")
    if runtimes := describe_runtimes(verdicts):
        lines.append(f"Judged {runtimes}.")
    return lines


def _aligned(cells: Cells) -> list[str]:
    """Pad cells to columns. Lines aren't wrapped, so that a log keeps each path whole."""
    headings, body = cells
    widths = [max(map(len, column)) for column in zip(headings, *body, strict=True)]
    lines = []
    for name, *others in (headings, *body):
        padded = map(str.rjust, others, widths[1:], strict=True)
        lines.append("  ".join([name.ljust(widths[0]), *padded]))
    return lines
