"""Where the time of a fit goes."""

import time
from typing import Any, Literal, get_args

import lightning.pytorch as L
import torch

Part = Literal["start", "clips", "solver", "steps", "validation", "checkpoints", "scoring"]


class Stopwatch:
    """Wall seconds by part of a fit. ``solver`` also covers ranges and cached activations.

    Args:
        began: Unix time at which the fit's ``start`` began; by default the present.
    """

    def __init__(self, began: float | None = None) -> None:
        self._seconds = dict.fromkeys(get_args(Part), 0.0)
        self._since = began or time.time()
        self.part: Part = "start"
        self.device = torch.device("cpu")

    def switch(self, part: Part) -> None:
        """Count the time from here on for this part."""
        if part != self.part:
            self.read()
            self.part = part

    def read(self) -> dict[str, float]:
        """Return the seconds so far, once the GPU has finished the work that it was given."""
        if self.device.type == "cuda":
            torch.cuda.synchronize(self.device)
        now = time.time()
        self._seconds[self.part] += now - self._since
        self._since = now
        return {part: round(seconds, 2) for part, seconds in self._seconds.items()}


class FitTimes(L.Callback):
    """Tells the phase's :class:`Stopwatch` which part of Lightning's loop runs."""

    def setup(self, trainer: L.Trainer, phase: Any, stage: str) -> None:  # noqa: D102
        phase.stopwatch.switch("clips")
        phase.stopwatch.device = trainer.strategy.root_device

    def on_fit_start(self, trainer: L.Trainer, phase: Any) -> None:  # noqa: D102
        phase.stopwatch.switch("solver")

    def on_train_batch_start(self, trainer: L.Trainer, phase: Any, *_: Any) -> None:  # noqa: D102
        phase.stopwatch.switch("steps")

    def on_validation_start(self, trainer: L.Trainer, phase: Any) -> None:  # noqa: D102
        phase.stopwatch.switch("validation")

    def on_train_epoch_end(self, trainer: L.Trainer, phase: Any) -> None:  # noqa: D102
        phase.stopwatch.switch("checkpoints")
