"""Upper limits of numeric settings. They are far above real use, and catch typos."""

from collections.abc import Mapping
from typing import Any

from ptq4vm.errors import PTQ4VMError
from ptq4vm.video.frames import MAX_SIDE

_BATCHES = ("batch_size", "global_batch_size")
_STEPS = ("steps_per_epoch", "warmup_steps")
_EVALUATION = ("eval_chunk", "eval_clips", "eval_frames", "val_clips", "val_frames")
MAX_VALUES = {
    **dict.fromkeys(_BATCHES, 2**16),
    **dict.fromkeys(_STEPS, 10**7),
    **dict.fromkeys(_EVALUATION, 10**9),
    **dict.fromkeys(("seq_length", "window", "lead_in", "retrain_factor"), 10**4),
    **dict.fromkeys(("height", "width", "crop"), MAX_SIDE),
    "settle": 10**5,
    "enlarge": 64,
    "colored_light": 1,
    "num_workers": 1024,
    "seed": 2**63 - 1,
}
_MAX_OF_OTHERS = 10**6
"""Limit of all other numbers: sequences, epochs, learning rates and loss weights."""


def check_limits(settings: Mapping[str, Any]) -> None:
    """Raise a PTQ4VMError if a number among the settings is NaN or above its limit."""
    for name, value in settings.items():
        most = MAX_VALUES.get(name, _MAX_OF_OTHERS)
        if isinstance(value, int | float) and not value <= most:
            raise PTQ4VMError(f"Expected {name} of at most {most:,}, got {value}. Lower it.")
