"""Choices of how mattes are scored."""

import math
from collections.abc import Sequence
from typing import Literal, NamedTuple

Scoring = Literal["float", "png8"]
"""Precision of the scored predictions.

``float`` scores predictions unchanged; ``png8`` first truncates them to 8 bits, like published
results.
"""
Protocol = Literal["lr", "hr"]
"""Low- or high-resolution protocol. ``hr`` omits Conn and doesn't normalize Grad.

Both are defined in "Robust High-Resolution Video Matting with Temporal Guidance" (Lin et al.).
"""
SuiteName = Literal["rvm_lr", "rvm_hr"]
"""Data sets of RVM's paper, at low or high resolution."""
FLOAT_ALPHA = "float_alpha"
"""Key of the float model's mean alpha in the per-frame scores."""
LEAST_ALPHA = 2e-4
"""Minimum mean alpha of a frame that shows a person: about 20 x 20 pixels in 1920 x 1080."""
_RESOLUTIONS = {"lr": "low", "hr": "high"}
_HR_ABOVE = 1024
"""Longer side of a frame in pixels above which the protocol is ``hr``, unless another is given."""


def choose_protocol(height: int, width: int) -> Protocol:
    """Return ``hr`` for frames with a longer side above 1024 pixels, else ``lr``.

    Example:
        >>> from ptq4vm.metrics import choose_protocol
        >>> choose_protocol(288, 512), choose_protocol(1080, 1920)
        ('lr', 'hr')
    """
    return "hr" if max(height, width) > _HR_ABOVE else "lr"


class Coverage(NamedTuple):
    """What a score covers. Its text is one line, for the output and for captions."""

    name: str
    """Name of the set of clips."""
    clips: int
    frames: int
    """Number of scored frames of all these clips."""
    all_clips: int | None = None
    """Number of clips in the set; None if unknown."""
    all_frames: int | None = None
    """Number of frames that the scored clips have; None if unknown."""
    size: tuple[int, int] | None = None
    """Height and width of the largest frames; None if unknown."""
    ratios: tuple[float, ...] = ()
    """Downsample ratios, in ascending order; empty for mattes from files."""
    protocol: Protocol | None = None
    """Protocol of the metrics against true alpha; None if there are none."""
    calibrated: int = 0
    """Number of the scored clips that were calibration data too."""
    has_one_size: bool = True

    def joined(self, other: Coverage) -> Coverage:
        """Return the coverage of a score on both sets of clips, under this name."""
        counts = ("clips", "frames", "all_clips", "all_frames", "calibrated")
        sums = {name: getattr(self, name) + getattr(other, name) for name in counts}
        return self._replace(
            **sums,
            size=max(self.size, other.size, key=lambda size: math.prod(size or ())),
            ratios=tuple(sorted({*self.ratios, *other.ratios})),
            has_one_size=self.has_one_size and other.has_one_size and self.size == other.size,
        )

    def __str__(self) -> str:
        parts = [_count(self.clips, self.all_clips, "clip")]
        parts.append(_count(self.frames, self.all_frames, "frame"))
        if self.size is not None:
            height, width = self.size
            parts.append(f"{'' if self.has_one_size else 'up to '}{width}×{height}")
        if self.ratios:
            ends = dict.fromkeys(f"{ratio:.3g}" for ratio in (self.ratios[0], self.ratios[-1]))
            parts.append(f"downsample ratio {' to '.join(ends)}")
        if self.protocol is not None:
            parts.append(f"{_RESOLUTIONS[self.protocol]}-resolution protocol")
        line = f"{self.name}: {', '.join(parts)}"
        if self.calibrated:
            line += f"; includes {_count(self.calibrated, None, 'calibration clip')}"
        return line


def _count(count: int, total: int | None, noun: str) -> str:
    if total in (None, count):
        return f"{count} {noun}{'s' * (count != 1)}"
    return f"{count} of {total} {noun}s"


def has_person(float_alpha: Sequence[float]) -> bool:
    """Return whether at least a quarter of the frames show a person.

    A single frame isn't enough, since empty rooms give occasional false positives.
    """
    return 4 * sum(alpha >= LEAST_ALPHA for alpha in float_alpha) >= len(float_alpha)
