"""A callback that times steps. It imports nothing of ptq4vm, so that any checkout can run it."""

import json
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

import lightning.pytorch as L
import torch

FILE = "steps.json"
_SKIPPED = 3
"""First steps of an epoch, which load kernels and capture graphs."""


class StepTimes(L.Callback):
    """Writes the mean time of a step by stage, and the peak memory, into ``default_root_dir``.

    It waits for the GPU twice an epoch. The last step is left out, since it also ends a block.
    """

    def __init__(self) -> None:
        self._seconds: dict[str, float] = defaultdict(float)
        self._steps: dict[str, int] = defaultdict(int)

    def on_train_batch_start(self, trainer: L.Trainer, phase: Any, _: Any, index: int) -> None:  # noqa: D102
        last = int(trainer.num_training_batches) - 1
        if index not in (_SKIPPED, last) or last <= _SKIPPED:
            return
        if torch.cuda.is_available():
            torch.cuda.synchronize()
        if index == _SKIPPED:
            self._since = time.perf_counter()
            return
        stage = "GAC"
        if hasattr(phase, "stage"):
            stage = "blocks" if phase.stage.part is None else phase.stage.part.name
        self._seconds[stage] += time.perf_counter() - self._since
        self._steps[stage] += last - _SKIPPED

    def teardown(self, trainer: L.Trainer, *_: Any, **__: Any) -> None:  # noqa: D102
        steps = {stage: 1e3 * self._seconds[stage] / count for stage, count in self._steps.items()}
        # Reserved, not allocated: a graph's activations count as free while it keeps them.
        peak = torch.cuda.max_memory_reserved() if torch.cuda.is_available() else 0
        Path(trainer.default_root_dir, FILE).write_text(json.dumps({"ms": steps, "bytes": peak}))
