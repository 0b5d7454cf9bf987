"""The moving average of a phase's parameters."""

from copy import deepcopy
from typing import Any

import lightning.pytorch as L
from lightning.pytorch.callbacks import WeightAveraging
from torch.optim.swa_utils import get_ema_multi_avg_fn


class MovingAverage(WeightAveraging):
    """Lightning's weight averaging, which also averages what a subclass adds after ``__init__``.

    Lightning copies the module before its ``setup`` and ``configure_optimizers``.

    Args:
        decay: weight of the previous average in each step.
    """

    state_key = "WeightAveraging"

    def __init__(self, decay: float) -> None:
        # Lightning's EMAWeightAveraging averages one parameter at a time: three times as slow.
        super().__init__(use_buffers=False, multi_avg_fn=get_ema_multi_avg_fn(decay))

    def on_load_checkpoint(  # noqa: D102
        self, trainer: L.Trainer, pl_module: L.LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        self._copy_additions(pl_module)
        super().on_load_checkpoint(trainer, pl_module, checkpoint)

    def on_fit_start(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:  # noqa: D102
        self._copy_additions(pl_module)

    def _copy_additions(self, phase: L.LightningModule) -> None:
        if self._average_model is None:  # outside a fit
            return
        for kind in ("_parameters", "_buffers", "_modules"):
            copies = getattr(self._average_model.module, kind)
            for name, member in getattr(phase, kind).items():
                if name not in copies:
                    copies[name] = deepcopy(member)
