"""Verdicts on exported files: how far each is from the float model, and whether it passes."""

import math
import posixpath
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, TypedDict

from ptq4vm.errors import LimitError, PTQ4VMError
from ptq4vm.migrations.formats import NUMBER, latest, read_stored
from ptq4vm.phases.recording.camera_noise import mean_ratio
from ptq4vm.settings.scoring import Coverage
from ptq4vm.utils.digests import sha256_of
from ptq4vm.utils.files import parsed, write_json
from ptq4vm.utils.terminal import Cells, format_number

VERDICT = "verdict.json"


@dataclass(frozen=True)
class ClipScore:
    """Errors of alpha on one clip, against the float model."""

    name: str
    frames: int
    size: tuple[int, int]
    """Height and width at which it was matted."""
    difference: float | None
    """MAD in multiples of camera noise; None without people, or if noise has no effect."""
    flicker: float | None
    """dtSSD in multiples of camera noise; None also for a single frame."""
    fog: float | None = None
    """In a clip without people: MAD to the float model, ×10³."""
    downsample_ratio: float | None = None
    """Ratio at which it was matted; None if it is unknown."""
    mad: float | None = None
    """MAD to the float model, ×10³."""
    dtssd: float | None = None
    """dtSSD to the float model, ×10²."""


@dataclass(frozen=True)
class Timing:
    """Median time of a frame, next to the float export in the same runtime."""

    size: tuple[int, int] | None
    runtime: str
    ms: float
    float_ms: float
    """At the float model's faster precision."""
    float_precision: str
    float_mb: float


@dataclass(frozen=True)
class Verdict:
    """Scores of one exported file in its runtime. Those of versions up to 0.11 have only clips."""

    file: str
    clips: list[ClipScore]
    sha256: str = ""
    model: str = ""
    """Checksum of the weights that the file was exported from."""
    bits: str = ""
    size_mb: float | None = None
    runtime: str = ""
    runtime_version: str = ""
    cpu: str = ""
    """Architecture and integer instructions, which decide the runtime's kernels."""
    timing: Timing | None = None
    max_difference: float | None = None
    """The limit on :attr:`difference`, if one was given."""

    @property
    def difference(self) -> float | None:
        """Geometric mean of the clips' differences, in multiples of camera noise."""
        return mean_ratio(clip.difference for clip in self.clips)

    @property
    def flicker(self) -> float | None:
        """Geometric mean of the clips' flicker, in multiples of camera noise."""
        return mean_ratio(clip.flicker for clip in self.clips)

    @property
    def worst_clip(self) -> ClipScore:
        """The clip with the largest difference."""
        return max(self.clips, key=lambda clip: clip.difference or 0.0)

    @property
    def passed(self) -> bool | None:
        """Whether the difference is known and within the limit; None without a limit."""
        if self.max_difference is None:
            return None
        return self.difference is not None and self.difference <= self.max_difference

    @property
    def coverage(self) -> Coverage:
        """What the scores cover."""
        sizes = {clip.size for clip in self.clips}
        folders = [posixpath.dirname(clip.name) for clip in self.clips]
        ratios = {clip.downsample_ratio for clip in self.clips if clip.downsample_ratio}
        return Coverage(
            name=posixpath.commonpath(folders) or "test set",
            clips=len(self.clips),
            frames=sum(clip.frames for clip in self.clips),
            size=max(sizes, key=math.prod),
            ratios=tuple(sorted(ratios)),
            has_one_size=len(sizes) == 1,
        )

    def values(self) -> dict[str, Any]:
        """Return the fields and the results as JSON values."""
        results = {"difference": self.difference, "flicker": self.flicker, "passed": self.passed}
        return results | {"worst_clip": self.worst_clip.name} | asdict(self)


def require_limit(max_difference: float | None) -> None:
    """Raise a PTQ4VMError unless the limit is missing, or a positive number."""
    if max_difference is not None and not 0 < max_difference < math.inf:
        raise PTQ4VMError(
            f"Expected max_difference to be a positive multiple of camera noise, such as 1.0, got "
            f"{max_difference}."
        )


def require_passed(verdicts: Sequence[Verdict]) -> None:
    """Raise a LimitError that names the files which have failed, if any."""
    failed = [verdict for verdict in verdicts if verdict.passed is False]
    if failed:
        figures = ", ".join(f"{each.file} has {format_number(each.difference)}" for each in failed)
        raise LimitError(
            f"failed: the limit is {failed[0].max_difference:g} times camera noise, and {figures}."
        )


# ---- verdict.json --------------------------------------------------------------------------------


class _File(TypedDict):
    files: list[dict[str, object]]


def write_verdicts(folder: Path, verdicts: Sequence[Verdict]) -> None:
    """Write the verdicts on files in a folder."""
    files = [verdict.values() for verdict in verdicts]
    write_json(folder / VERDICT, {NUMBER: latest("verdict"), "files": files})


def read_verdicts(folder: Path) -> list[Verdict]:
    """Read the verdicts in a folder, without those whose file is gone or has changed.

    Raises:
        PTQ4VMError: The file is damaged.
    """
    path, expected = folder / VERDICT, "the scores of exported models"
    if not path.is_file():
        return []
    stored = read_stored("verdict", path, _File, expected)["files"]
    verdicts: list[Verdict] = parsed(stored, list[Verdict], expected, path, "Remove it.")
    return [each for each in verdicts if each.clips and _describes(each, folder / each.file)]


def _describes(verdict: Verdict, file: Path) -> bool:
    return not verdict.sha256 or (file.is_file() and sha256_of(file) == verdict.sha256)


# ---- tables --------------------------------------------------------------------------------------


def verdict_row(verdict: Verdict) -> dict[str, Any]:
    """Return the values of a file by their headings; None where they are unknown."""
    timing = verdict.timing
    return {
        "file": verdict.file,
        "runtime": verdict.runtime or None,
        "MB": verdict.size_mb,
        "ms": timing.ms if timing else None,
        "×float speed": timing.float_ms / timing.ms if timing else None,
        "difference": verdict.difference,
        "worst clip": verdict.worst_clip.difference,
        "flicker": verdict.flicker,
        "limit": {None: None, True: "pass", False: "fail"}[verdict.passed],
    }


def verdict_cells(verdicts: Sequence[Verdict]) -> Cells:
    """Return a table with a row for each file. Columns without a value are left out."""
    rows = [verdict_row(verdict) for verdict in verdicts]
    headings = [heading for heading in rows[0] if any(row[heading] is not None for row in rows)]
    values = [[row[heading] for heading in headings] for row in rows]
    return headings, [
        [x if isinstance(x, str) else format_number(x) for x in row] for row in values
    ]


def clip_cells(verdict: Verdict) -> Cells:
    """Return a table with a row for each clip of a file."""
    body = []
    for clip in verdict.clips:
        numbers = [format_number(clip.difference), format_number(clip.flicker)]
        body.append([clip.name, f"{clip.size[1]}×{clip.size[0]}", *numbers])
    return ["clip", "size", "difference", "flicker"], body


def verdict_lines(verdicts: Sequence[Verdict], by_clip: bool = False) -> list[str]:
    """Return the table of the files for the terminal, after their tables of clips."""
    lines = []
    for verdict in verdicts if by_clip else ():
        lines += [f"{verdict.file} in {verdict.runtime}:", *_aligned(clip_cells(verdict)), ""]
    lines += _aligned(verdict_cells(verdicts))
    return [*lines, "Difference and flicker are multiples of camera noise; lower is better."]


def _aligned(cells: Cells) -> list[str]:
    """Pad cells to columns. Lines aren't wrapped, so that a log keeps each path whole."""
    headings, body = cells
    widths = [max(map(len, column)) for column in zip(headings, *body, strict=True)]
    lines = []
    for name, *others in (headings, *body):
        padded = map(str.rjust, others, widths[1:], strict=True)
        lines.append("  ".join([name.ljust(widths[0]), *padded]))
    return lines
