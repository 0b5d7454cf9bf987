"""Upper limits of numeric settings. They are far above real use, and catch slips of the hand."""

from collections.abc import Mapping
from typing import Any

from ptq4vm.errors import PTQ4VMError
from ptq4vm.video.frames import MAX_SIDE

_BATCHES = (
    "batch_size", "global_batch_size", "block_batch_size", "block_global_batch_size",
    "gac_batch_size", "gac_global_batch_size", "slim_batch_size",
)  # fmt: skip
_STEPS = ("steps", "steps_per_epoch", "block_steps", "slim_steps", "warmup_steps")
_EVALUATION = ("eval_chunk", "eval_clips", "eval_frames", "val_clips", "val_frames")
MOST = {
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
_MOST_OF_OTHERS = 10**6
"""Limit of all other numbers: sequences, epochs, learning rates and loss weights."""


def check_limits(settings: Mapping[str, Any]) -> None:
    """Raise a PTQ4VMError if a number among the settings is NaN or above its limit."""
    for name, value in settings.items():
        most = MOST.get(name, _MOST_OF_OTHERS)
        if isinstance(value, int | float) and not value <= most:
            raise PTQ4VMError(f"Expected {name} of at most {most:,}, got {value}. Lower it.")
