"""How many steps of a fit were replayed as CUDA graphs, and why others weren't."""

from typing import Any

import lightning.pytorch as L

from ptq4vm.graph.replay import REPLAY_LOG, ReplayLog
from ptq4vm.utils.progress import print_notes


class ReplayCount(L.Callback):
    """Counts the batches since the fit was started or resumed, and prints each reason once."""

    def __init__(self) -> None:
        self._log = ReplayLog()
        self._said: set[str] = set()
        self.steps = {"replayed": 0, "plain": 0}

    def on_train_start(self, trainer: L.Trainer, phase: Any) -> None:  # noqa: D102
        self._said, self.steps = set(), dict.fromkeys(self.steps, 0)
        REPLAY_LOG.set(self._log)

    def on_train_batch_end(self, trainer: L.Trainer, phase: Any, *_: Any) -> None:  # noqa: D102
        self.steps["replayed" if self._log.has_learned else "plain"] += 1
        reasons = [
            reason for reason in dict.fromkeys(self._log.reasons) if reason not in self._said
        ]
        self._log.has_learned, self._log.reasons = False, []
        if reasons and phase.device.type == "cuda":
            self._said.update(reasons)
            print_notes([f"no replay   {reason}" for reason in reasons])

    def on_train_end(self, *_: Any) -> None:  # noqa: D102
        REPLAY_LOG.set(None)

    on_exception = on_train_end  # type: ignore[assignment]
