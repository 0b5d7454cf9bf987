"""What happens around each step: the mean over the ranks, and the log of losses and rates.

DDP's own all-reduce waits for every parameter that was trainable at startup, but a phase learns
only a few at a time.
"""

from contextlib import ExitStack
from typing import Any

import lightning.pytorch as L
import torch
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor

from ptq4vm.fitting.ranks import average_step_, open_cpu_group


class StepAverage(L.Callback):
    """Averages gradients and losses over all ranks, and logs the losses and the highest rate.

    As a callback, it runs whatever hooks a subclass of the phase overrides.

    Args:
        log_name: first part of the logged name of the learning rate.
    """

    def __init__(self, log_name: str) -> None:
        self._log_name = log_name
        self._unsynchronized = ExitStack()
        self._pending: dict[str, Tensor] = {}
        """This rank's losses of the step, until the ranks average them."""

    def on_fit_start(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:  # noqa: D102
        if isinstance(trainer.strategy, DDPStrategy):
            self._unsynchronized.enter_context(trainer.strategy.block_backward_sync())
            open_cpu_group(trainer.strategy._timeout)

    def log_losses(self, module: L.LightningModule, losses: dict[str, Tensor]) -> None:
        """Log scalars of a step. They leave the device, in one copy, only for a logger."""
        values = torch.stack(list(losses.values())).detach()
        trainer = module.trainer
        is_logged = bool(trainer.loggers) and trainer._logger_connector.should_update_logs
        is_read = (is_logged or trainer.is_last_batch) and not trainer.fit_loop._should_accumulate()
        if trainer.world_size > 1 and is_read:
            self._pending = dict(zip(losses, values, strict=True))  # averaged with the gradients
        else:
            _log(module, dict(zip(losses, values.cpu() if is_logged else values, strict=True)))

    def on_before_optimizer_step(  # noqa: D102
        self, trainer: L.Trainer, pl_module: L.LightningModule, optimizer: torch.optim.Optimizer
    ) -> None:
        if rates := [group["lr"] for group in optimizer.param_groups]:  # round-to-nearest has none
            # A tensor, since Lightning would copy a number to the GPU.
            pl_module.log(f"{self._log_name}/lr", torch.tensor(max(rates)))
        if trainer.world_size > 1:
            losses, self._pending = self._pending, {}
            _log(pl_module, average_step_(optimizer, losses))

    def teardown(self, *_: Any, **__: Any) -> None:  # noqa: D102
        self._unsynchronized.close()


def _log(module: L.LightningModule, losses: dict[str, Tensor]) -> None:
    # `FitProgress` shows a loss. With prog_bar, Lightning would read it several times a step.
    for name, value in losses.items():
        module.log(name, value, logger=None if name != "loss" else False)
