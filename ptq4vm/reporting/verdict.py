"""How far an exported model is from the float model, clip by clip: ``BITS/verdict.json``."""

from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import geometric_mean

from typing_extensions import TypedDict

from ptq4vm.earlier.stored import NUMBER, latest, read_stored
from ptq4vm.files import parsed, write_json

VERDICT = "verdict.json"


@dataclass(frozen=True)
class JudgedClip:
    """Errors of alpha on one clip, against the float model."""

    name: str
    frames: int
    size: tuple[int, int]
    """Height and width at which it was matted."""
    difference: float | None
    """MAD in multiples of camera noise; None if noise has no effect, as without people."""
    flicker: float | None
    """dtSSD in multiples of camera noise; None also for a single frame."""


def mean_ratio(ratios: Iterable[float | None]) -> float | None:
    """Return the geometric mean of the known ratios; None if there are none.

    The effect of noise differs a hundredfold between clips. In a ratio of sums, one clip on which
    the float model wavers would hide all others.
    """
    known = [ratio for ratio in ratios if ratio is not None]
    if not known:
        return None
    return geometric_mean([ratio for ratio in known if ratio > 0]) if any(known) else 0.0


def worst_clip(clips: Sequence[JudgedClip]) -> JudgedClip:
    """Return the clip with the largest difference."""
    return max(clips, key=lambda clip: clip.difference or 0.0)


class _File(TypedDict):
    clips: list[dict[str, object]]


def write_verdict(folder: Path, clips: Sequence[JudgedClip]) -> None:
    """Write the verdict next to an exported model."""
    content = {NUMBER: latest("verdict"), "clips": [asdict(clip) for clip in clips]}
    write_json(folder / VERDICT, content)


def read_verdict(folder: Path) -> list[JudgedClip]:
    """Read the verdict next to an exported model; empty if there is none.

    Raises:
        PTQ4VMError: The file is damaged.
    """
    path = folder / VERDICT
    if not path.is_file():
        return []
    expected = "the scores of an exported model"
    clips = read_stored("verdict", path, _File, expected)["clips"]
    return parsed(clips, list[JudgedClip], expected, path, "Remove it.")  # type: ignore[no-any-return]
