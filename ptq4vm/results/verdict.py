"""Verdicts on exported files: how far each is from the float model, and whether it passes."""

import math
import posixpath
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Literal, NamedTuple, Self, TypedDict

from ptq4vm.errors import LimitError, PTQ4VMError
from ptq4vm.migrations.formats import NUMBER, latest, read_stored
from ptq4vm.results.camera_noise import MAD_FLOOR, mean_ratio
from ptq4vm.results.cells import one_line
from ptq4vm.settings.scoring import Coverage
from ptq4vm.utils.digests import sha256_of
from ptq4vm.utils.files import parsed, read_json, write_json
from ptq4vm.utils.terminal import format_number

VERDICT = "verdict.json"
WORST_CLIP_FACTOR = 3
"""The default limit on the worst clip, in multiples of the limit on the mean."""
Score = Literal["difference", "foreground", "flicker"]
"""A score of a clip in multiples of camera noise."""


@dataclass(frozen=True)
class ClipScore:
    """Errors on one clip, against the float model."""

    name: str
    frames: int
    size: tuple[int, int]
    """Height and width at which it was matted."""
    difference: float | None
    """MAD of alpha in multiples of camera noise; None if a version up to 0.12 skipped it."""
    flicker: float | None
    """dtSSD of alpha in multiples of camera noise; None also for a single frame."""
    fog: float | None = None
    """In a clip without people: MAD to the float model, ×10³."""
    downsample_ratio: float | None = None
    """Ratio at which it was matted; None if it is unknown."""
    mad: float | None = None
    """MAD to the float model, ×10³."""
    dtssd: float | None = None
    """dtSSD to the float model, ×10²."""
    foreground: float | None = None
    """MAD of the visible colors in multiples of camera noise; None if the file has only alpha."""
    noise: float | None = None
    """MAD by which camera noise changes the float model's alpha, ×10³; None up to version 0.12."""
    worst_frame: int = 0
    all_frames: int | None = None
    """Number of frames that the clip has; None up to version 0.13."""

    @property
    def is_cut_short(self) -> bool:
        """Whether the clip has more frames than were judged."""
        return self.all_frames is not None and self.frames < self.all_frames

    @property
    def is_quiet(self) -> bool:
        """Whether the clip shows nobody, or camera noise has almost no effect on it."""
        return self.fog is not None or (self.noise is not None and self.noise < MAD_FLOOR)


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
    float32_ms: float | None = None
    """Of the float model in float32; None up to version 0.12."""
    spread: tuple[float, float] | None = None
    """Quartiles of ``float_ms / ms`` over the rounds; None up to version 0.13."""
    outputs: tuple[str, ...] = ()
    """The mattes that were computed, ``fgr`` and ``pha``; empty up to version 0.13."""

    @property
    def fps(self) -> float:
        """Frames per second of the file."""
        return 1e3 / self.ms


@dataclass(frozen=True)
class Limits:
    """Limits on a file's alpha and foreground, in multiples of camera noise.

    Raises:
        PTQ4VMError: A limit isn't a positive number.
    """

    max_difference: float | None = None
    """Limit on the mean over the clips."""
    max_worst_clip: float | None = None
    """Limit on each clip; by default three times ``max_difference``."""

    def __post_init__(self) -> None:
        for name, limit in asdict(self).items():
            if limit is not None and not 0 < limit < math.inf:
                raise PTQ4VMError(
                    f"Expected {name} to be a positive multiple of camera noise, such as 1.0, got "
                    f"{limit}."
                )

    @property
    def option(self) -> str | None:
        """Name of a limit that is set; None if there is none."""
        return next((name for name, limit in asdict(self).items() if limit is not None), None)


class Failure(NamedTuple):
    """A rule that a file breaks."""

    score: Score
    rule: Literal["mean", "worst_clip"]
    value: float | None
    """None if a version up to 0.12 skipped all clips."""
    limit: float
    clip: ClipScore
    """The clip on which this score is worst."""

    def __str__(self) -> str:
        if self.value is None:
            return "no clip that could be scored"
        output = "foreground" if self.score == "foreground" else "alpha"
        figure = f"{format_number(self.value)} times camera noise in {output}"
        clip = one_line(self.clip.name)
        if self.rule == "mean":
            return f"a mean of {figure}, above the limit of {self.limit:g}; it is worst on {clip}"
        return f"{figure} on {clip}, above the limit of {self.limit:g} for a single clip"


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
    """The limit on the means of alpha and foreground, if one was given."""
    max_worst_clip: float | None = None
    """The limit on their worst clips."""
    target: str = ""
    """Runtime that the file is for. It differs from ``runtime`` if ptq4vm can't run that one."""
    cpu_name: str = ""
    footage: str = ""
    """Hash of the judged frames and of the float model; empty up to version 0.13."""
    all_clips: int | None = None
    """Number of held-out clips, judged or not; None up to version 0.13."""
    is_released: bool = True
    """False if the last release asked for other files. Their result doesn't depend on this one."""

    @property
    def limits(self) -> Limits:
        """The limits that apply."""
        return Limits(self.max_difference, self.max_worst_clip)

    def with_limits(self, limits: Limits) -> Self:
        """Return the verdict under other limits."""
        mean, worst = limits.max_difference, limits.max_worst_clip
        if worst is None and mean is not None:
            worst = WORST_CLIP_FACTOR * mean
        return replace(self, max_difference=mean, max_worst_clip=worst)

    def mean(self, score: Score) -> float | None:
        """Return the geometric mean of a score over the clips.

        A quiet clip can raise the mean, but not lower it. Otherwise a few empty rooms, which any
        file gets almost right, would hide the errors on people.
        """
        usual = mean_ratio(getattr(clip, score) for clip in self.clips if not clip.is_quiet)
        values = []
        for clip in self.clips:
            if (value := getattr(clip, score)) is not None:
                values.append(max(value, usual or 0.0) if clip.is_quiet else value)
        return mean_ratio(values)

    def worst(self, score: Score) -> ClipScore:
        """Return the clip on which a score is largest."""
        return max(self.clips, key=lambda clip: getattr(clip, score) or 0.0)

    @property
    def difference(self) -> float | None:
        """Mean difference of alpha, in multiples of camera noise."""
        return self.mean("difference")

    @property
    def foreground(self) -> float | None:
        """Mean difference of the foreground, in multiples of camera noise."""
        return self.mean("foreground")

    @property
    def flicker(self) -> float | None:
        """Mean flicker, in multiples of camera noise."""
        return self.mean("flicker")

    @property
    def worst_clip(self) -> ClipScore:
        """The clip with the largest difference of alpha."""
        return self.worst("difference")

    @property
    def failures(self) -> list[Failure]:
        """The rules that the file breaks."""
        failures = []
        if self.max_difference is not None and self.difference is None:
            return [Failure("difference", "mean", None, self.max_difference, self.worst_clip)]
        scores: tuple[Score, ...] = ("difference", "foreground")
        for score in scores:
            mean, clip = self.mean(score), self.worst(score)
            worst = getattr(clip, score)
            if self.max_difference and mean and mean > self.max_difference:
                failures.append(Failure(score, "mean", mean, self.max_difference, clip))
            if self.max_worst_clip and worst and worst > self.max_worst_clip:
                failures.append(Failure(score, "worst_clip", worst, self.max_worst_clip, clip))
        return failures

    @property
    def passed(self) -> bool | None:
        """Whether the file is within all limits; None without a limit."""
        return None if self.limits.option is None else not self.failures

    @property
    def excess(self) -> float:
        """The largest factor by which the file exceeds a limit; 0 if it doesn't fail."""
        factors = [(failure.value or math.inf) / failure.limit for failure in self.failures]
        return max(factors, default=0.0)

    @property
    def worst_first(self) -> list[ClipScore]:
        """The clips that break a rule, then the others by their difference."""
        by_difference = sorted(self.clips, key=lambda clip: -(clip.difference or 0.0))
        return list(dict.fromkeys([*(failure.clip for failure in self.failures), *by_difference]))

    @property
    def coverage(self) -> Coverage:
        """What the scores cover."""
        sizes = {clip.size for clip in self.clips}
        folders = [posixpath.dirname(clip.name) for clip in self.clips]
        ratios = {clip.downsample_ratio for clip in self.clips if clip.downsample_ratio}
        # A clip that was repeated for a long memory counts as often.
        all_frames = sum(max(clip.all_frames or 0, clip.frames) for clip in self.clips)
        return Coverage(
            name=posixpath.commonpath(folders) or "test set",
            clips=len(self.clips),
            frames=sum(clip.frames for clip in self.clips),
            all_clips=self.all_clips,
            all_frames=all_frames,
            size=max(sizes, key=math.prod),
            ratios=tuple(sorted(ratios)),
            has_one_size=len(sizes) == 1,
        )

    def values(self) -> dict[str, Any]:
        """Return the fields and the results as JSON values."""
        results = {
            "difference": self.difference,
            "foreground": self.foreground,
            "flicker": self.flicker,
            "passed": self.passed,
            "failed_rules": [f"{failure.score}.{failure.rule}" for failure in self.failures],
            "worst_clip": self.worst_clip.name,
        }
        return results | asdict(self)


def verdict_row(verdict: Verdict) -> dict[str, Any]:
    """Return the values of a file by their headings; None where they are unknown."""
    timing = verdict.timing
    return {
        "file": verdict.file,
        "runtime": verdict.runtime or None,
        "MB": verdict.size_mb,
        "ms": timing.ms if timing else None,
        "fps": timing.fps if timing else None,
        "float ms": timing.float_ms if timing else None,
        "difference": verdict.difference,
        "worst clip": verdict.worst_clip.difference,
        "foreground": verdict.foreground,
        "flicker": verdict.flicker,
        "limit": {None: None, True: "pass", False: "fail"}[verdict.passed],
    }


def leading_verdict(verdicts: Sequence[Verdict]) -> Verdict | None:
    """Return the verdict that headlines show: the released file that fails by most, if any."""
    return max(verdicts, key=lambda verdict: (verdict.is_released, verdict.excess), default=None)


def require_passed(verdicts: Sequence[Verdict]) -> None:
    """Raise a LimitError that names the released files which have failed, if any."""
    released = [verdict for verdict in verdicts if verdict.is_released]
    failed = [one_line(verdict.file) for verdict in released if verdict.passed is False]
    if failed:
        raise LimitError(f"{', '.join(failed)} failed the limit. See above for what to try.")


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
    if "meta" in read_json(path):
        raise PTQ4VMError(
            f"{path} has the results of `ptq4vm evaluate`, but ptq4vm keeps its verdicts under "
            "this name. Rename the file."
        )
    stored = read_stored("verdict", path, _File, expected)["files"]
    verdicts: list[Verdict] = parsed(stored, list[Verdict], expected, path, "Remove it.")
    return [each for each in verdicts if each.clips and _describes(each, folder / each.file)]


def _describes(verdict: Verdict, file: Path) -> bool:
    if verdict.sha256:
        return file.is_file() and sha256_of(file) == verdict.sha256
    # Versions up to 0.11 stored no hash. Only later files have this key in their description.
    return not file.is_file() or b'"model": "' not in file.read_bytes()


def rename_judged_file(path: Path, new_path: Path) -> None:
    """Rename a file within its folder. It keeps its verdict."""
    verdicts = {verdict.file: verdict for verdict in read_verdicts(path.parent)}
    path.replace(new_path)
    if verdict := verdicts.pop(path.name, None):
        verdicts[new_path.name] = replace(verdict, file=new_path.name)
        write_verdicts(path.parent, list(verdicts.values()))
