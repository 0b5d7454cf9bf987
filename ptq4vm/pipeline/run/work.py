"""The work of the fits of a run, in one unit for its progress bar."""

import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import lightning.pytorch as L

from ptq4vm.phases import BlockReconstructionModule, PTQPhase, SlimModule
from ptq4vm.types import MattingClip

BLOCKWISE_WORK = 3.0
"""Time per frame of block reconstruction, relative to global calibration; measured on a CPU."""


def crop_work(crop: int, size: tuple[int, int]) -> float:
    """Return the training time of one slim decoder crop, relative to one GAC frame."""
    return min(1.0, crop**2 / math.prod(size)) / 2


class WorkProgress(L.Callback):
    """Reports progress in a unit common to all phases: the time of one GAC frame.

    Args:
        advance: callback, called with the work done since the last call.
        shares: each layer's fraction of the network's run time, by name.
        scored_frame: work of scoring a frame.
        skip: callback, called with the work done before the fit was resumed; by default
            ``advance``.
    """

    def __init__(
        self,
        advance: Callable[[float], None],
        shares: Mapping[str, float],
        scored_frame: float = 1.0,
        skip: Callable[[float], None] | None = None,
    ) -> None:
        self.advance, self.shares, self.scored_frame = advance, shares, scored_frame
        self.skip = skip or advance

    def on_train_start(self, trainer: L.Trainer, pl_module: Any) -> None:  # noqa: D102
        epochs, batches = pl_module.reached if isinstance(pl_module, PTQPhase) else (0, 0)
        if epochs == batches == 0 or pl_module.matting_data is None:
            return
        work = batches * self._step_work(pl_module, epochs)
        for epoch in range(epochs):
            work += trainer.num_training_batches * self._step_work(pl_module, epoch)
            work += self._epoch_work(pl_module, epoch)
        self.skip(work)

    def on_retraining_step(self, phase: BlockReconstructionModule, *_: Any) -> None:  # noqa: D102
        self.advance(self._step_work(phase, phase.current_epoch))

    def on_train_batch_end(  # noqa: D102
        self, trainer: L.Trainer, pl_module: Any, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        if not isinstance(pl_module, BlockReconstructionModule | SlimModule):
            self.advance(batch.src.shape[0] * batch.src.shape[1] * trainer.world_size)
        elif isinstance(pl_module, SlimModule) or pl_module.current_stage.part is None:
            self.advance(self._step_work(pl_module, trainer.current_epoch))

    def on_train_epoch_end(self, trainer: L.Trainer, pl_module: Any) -> None:  # noqa: D102
        self.advance(self._epoch_work(pl_module, trainer.current_epoch))

    def _step_work(self, phase: PTQPhase, epoch: int) -> float:
        data = phase.calibration
        frames = data.local_batch_size * data.seq_length
        if isinstance(phase, SlimModule):
            return frames * crop_work(phase.settings.crop, data.size)
        if not isinstance(phase, BlockReconstructionModule):
            return frames * phase.trainer.world_size  # the ranks split each epoch
        stage = phase.stage_at(epoch)
        if stage.part is not None:
            return data.local_batch_size * stage.part.work(data.size)
        return BLOCKWISE_WORK * frames * self._share(phase, stage.blocks) if phase.learns else 0.0

    def _epoch_work(self, phase: PTQPhase, epoch: int) -> float:
        """Return the work of running and preparing the blocks that an epoch finishes."""
        if not isinstance(phase, BlockReconstructionModule):
            return 0.0
        stage, data = phase.stage_at(epoch), phase.calibration
        share = self._share(phase, stage.blocks) if epoch == stage.epochs[-1] else 0.0
        return BLOCKWISE_WORK * data.num_sequences * data.seq_length * share

    def _share(self, phase: BlockReconstructionModule, blocks: Iterable[str]) -> float:
        return sum(self.shares.get(name, 0.0) for block in blocks for name in phase.layers[block])

    def on_test_batch_end(  # noqa: D102
        self,
        trainer: L.Trainer,
        pl_module: L.LightningModule,
        outputs: Any,
        batch: MattingClip,
        *_: Any,
    ) -> None:
        self.advance(self.scored_frame * batch.src.shape[1] * trainer.world_size)
