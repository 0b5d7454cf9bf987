"""The score "times camera noise", for summaries, fits, reports and benchmarks."""

import math
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean, geometric_mean

from ptq4vm.settings.scoring import FLOAT_ALPHA, has_person

PerFrameScores = Mapping[str, Mapping[str, Sequence[float]]]
"""Values of each frame, by clip and metric."""
MAD_FLOOR = 0.1
"""Least effect of camera noise that a verdict divides by, as MAD ×10³.

That is one grey level in every 40th pixel. In an empty room, noise may change nothing at all.
"""
DTSSD_FLOOR = 0.1
"""The same for flicker, as dtSSD ×10²."""


def noise_ratio(
    errors: PerFrameScores,
    noise: PerFrameScores,
    metric: str = "mad_to_float",
    frames: slice = slice(None),
) -> float | None:
    """Return a model's error in multiples of camera noise; None if no clip counts.

    Clips without a person don't count: both errors are about 0 there, and their ratio is chance.

    Args:
        errors: differences of the model to the float model.
        noise: effect of camera noise on the float model, and the float model's mean alpha.
        metric: ``mad_to_float`` for the difference, ``dtssd_to_float`` for flicker.
        frames: frames of each clip that count.
    """
    ratios = []
    for name, by_noise in noise.items():
        unit = sum(by_noise.get(metric, ())[frames])
        if unit > 0 and shows_person(by_noise) and metric in errors.get(name, ()):
            ratios.append(sum(errors[name][metric][frames]) / unit)
    return mean_ratio(ratios)


def worst_first(errors: PerFrameScores, noise: PerFrameScores) -> dict[str, float]:
    """Return each clip's error in multiples of camera noise, sorted; 0 if it doesn't count."""
    ratios = {name: noise_ratio(errors, {name: noise.get(name, {})}) or 0.0 for name in errors}
    return dict(sorted(ratios.items(), key=lambda item: -item[1]))


def fog_without_people(errors: PerFrameScores, noise: PerFrameScores) -> dict[str, float]:
    """Return a model's mean difference to float, ×10³, in each clip that the score leaves out."""
    empty = [name for name in errors if not shows_person(noise.get(name, {}))]
    return {name: fmean(errors[name]["mad_to_float"]) for name in empty}


def shows_person(by_noise: Mapping[str, Sequence[float]]) -> bool:
    """Return whether the float model finds somebody; True in runs that haven't stored its alpha."""
    return has_person(by_noise.get(FLOAT_ALPHA, [1.0]))


def mean_ratio(ratios: Iterable[float | None]) -> float | None:
    """Return the geometric mean of the known ratios; None if there are none.

    The effect of noise differs a hundredfold between clips. In a ratio of sums, one clip on which
    the float model wavers would hide all others.
    """
    known = [ratio for ratio in ratios if ratio is not None]
    if not known or not all(map(math.isfinite, known)):
        return None
    return geometric_mean([ratio for ratio in known if ratio > 0]) if any(known) else 0.0
