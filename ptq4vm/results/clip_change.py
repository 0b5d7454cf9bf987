"""How a fit changed the difference to float on a set of clips, and how sure that is."""

import math
from collections.abc import Sequence
from statistics import geometric_mean, mean, stdev
from typing import NamedTuple

from ptq4vm.results.camera_noise import PerFrameScores, shows_person

FEWEST_CLIPS = 5
"""Clips that an interval needs. With fewer, their spread says little about other footage."""
_MOST_DECIMALS = 3
SETS = {
    "evaluation": "evaluation clips",
    "held_out": "held-out people",
    "poor_light": "in poor light",
}
"""Titles of the sets of clips that a fit scores."""


class ClipChange(NamedTuple):
    """Relative change of the difference to float; -0.2 is a fifth less."""

    mean: float
    clips: int
    improved: int
    low: float | None = None
    """Lower end of the 95 % interval over the clips; None with too few clips."""
    high: float | None = None

    @property
    def is_better(self) -> bool:
        """Whether the whole interval is below zero."""
        return self.high is not None and self.high < 0

    @property
    def is_worse(self) -> bool:
        """Whether the whole interval is above zero."""
        return self.low is not None and self.low > 0

    @property
    def conclusion(self) -> str:
        """What the interval allows us to say."""
        if self.low is None:
            return "can't tell from so few clips"
        if self.is_better:
            return "closer to float"
        return "worse" if self.is_worse else "no clear change"

    @property
    def evidence(self) -> str:
        """The change, its interval and the number of clips that improved."""
        interval = (
            "" if self.low is None else f" (95% interval {self.low:+.1%} to {self.high:+.1%})"
        )
        return f"{self.mean:+.1%}{interval}, {self.improved} of {self.clips} clips improved"


def compare_clips(
    result: PerFrameScores, start: PerFrameScores, noise: PerFrameScores
) -> ClipChange | None:
    """Return the change from start to result, paired by clip; None if no clip shows a person."""
    after, before = [], []
    for name in sorted(result.keys() & start.keys()):
        new, old = (sum(model[name].get("mad_to_float", ())) for model in (result, start))
        if new > 0 and old > 0 and shows_person(noise.get(name, {})):
            after.append(new)
            before.append(old)
    if not after:
        return None
    improved = sum(new < old for new, old in zip(after, before, strict=True))
    if len(after) < FEWEST_CLIPS:
        return ClipChange(geometric_mean(after) / geometric_mean(before) - 1, len(after), improved)
    mean, low, high = paired_change(after, before)
    return ClipChange(mean, len(after), improved, low, high)


class Change(NamedTuple):
    """Relative change of a score, -0.2 for a fifth less, with its 95 % confidence interval."""

    mean: float
    low: float
    high: float

    def __str__(self) -> str:
        center, low, high = format_percent(self)
        return f"{center} ({low} to {high})"


def format_percent(shares: Sequence[float]) -> list[str]:
    """Format changes in % with their signs: two digits of the largest, and a digit of each."""
    sizes = [100 * abs(share) for share in shares if share] or [1.0]
    needed = max(1 - math.floor(math.log10(max(sizes))), -math.floor(math.log10(min(sizes))))
    decimals = min(max(needed, 0), _MOST_DECIMALS)
    return [f"{100 * share:+.{decimals}f}" for share in shares]


def paired_change(scores: Sequence[float], baselines: Sequence[float]) -> Change:
    """Return the change from baselines to scores, which are positive and paired by seed or clip.

    It is Student's interval of the logarithms of their ratios. What both have in common, such as
    easy calibration clips, cancels out. It needs two pairs or more.
    """
    from scipy.stats import t  # takes half a second

    logs = [math.log(score / baseline) for score, baseline in zip(scores, baselines, strict=True)]
    margin = t.ppf(0.975, len(logs) - 1) * stdev(logs) / math.sqrt(len(logs))
    center = mean(logs)
    return Change(math.expm1(center), math.expm1(center - margin), math.expm1(center + margin))
