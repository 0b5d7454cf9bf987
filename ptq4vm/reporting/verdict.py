"""How far an exported model is from the float model, clip by clip: ``BITS/verdict.json``."""

import math
import posixpath
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TypedDict

from ptq4vm.migrations.formats import NUMBER, latest, read_stored
from ptq4vm.settings.scoring import Coverage
from ptq4vm.utils.files import parsed, write_json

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


class _File(TypedDict):
    clips: list[dict[str, object]]


def describe_verdict(clips: Sequence[ClipScore]) -> Coverage:
    """Return what the scores of an exported model cover."""
    sizes = {clip.size for clip in clips}
    return Coverage(
        name=posixpath.commonpath([posixpath.dirname(clip.name) for clip in clips]) or "test set",
        clips=len(clips),
        frames=sum(clip.frames for clip in clips),
        size=max(sizes, key=math.prod),
        ratios=tuple(sorted({clip.downsample_ratio for clip in clips if clip.downsample_ratio})),
        has_one_size=len(sizes) == 1,
    )


def write_verdict(folder: Path, clips: Sequence[ClipScore]) -> None:
    """Write the verdict next to an exported model."""
    content = {NUMBER: latest("verdict"), "clips": [asdict(clip) for clip in clips]}
    write_json(folder / VERDICT, content)


def read_verdict(folder: Path) -> list[ClipScore]:
    """Read the verdict next to an exported model; empty if there is none.

    Raises:
        PTQ4VMError: The file is damaged.
    """
    path = folder / VERDICT
    if not path.is_file():
        return []
    expected = "the scores of an exported model"
    clips = read_stored("verdict", path, _File, expected)["clips"]
    return parsed(clips, list[ClipScore], expected, path, "Remove it.")  # type: ignore[no-any-return]
