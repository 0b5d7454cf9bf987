"""Find the settings that a job should tell the user about. Nothing here changes a value."""

from collections.abc import Sequence

from ptq4vm.settings.explicit import Source, explicit_keys, last_source
from ptq4vm.settings.phases import RETRAINING_RATES

RETRAIN_OPTIONS = tuple(f"retrain_{name}" for name in RETRAINING_RATES)
_BIQ_GROUPS = ("model", "block_reconstruction")
"""Where a fit and `quantize` have the settings of block reconstruction."""


def chosen_keys(sources: Sequence[Source]) -> set[str]:
    """Return the paths of the explicit settings, for warnings about their effect.

    If a file has both ``rounding_lr`` and ``retrain_rounding_lr``, and a later source changes only
    the first, the second is left out. The fit then warns that the change misses retrained blocks.
    """
    keys = explicit_keys(sources)
    for group in _BIQ_GROUPS:
        for name in RETRAINING_RATES:
            general, retrained = f"{group}.{name}", f"{group}.retrain_{name}"
            file = last_source(sources, retrained)
            if general in file.paths and last_source(sources, general) is not file:
                keys.discard(retrained)
    return keys
