"""The two kinds of stages in a BIQ fit: a reconstructed block, and a retrained part.

The hooks of :class:`~ptq4vm.phases.BlockReconstructionModule` call the current stage. A stage has
no state: everything that it learns is in the module, which saves it in checkpoints.
"""

from abc import abstractmethod
from typing import NamedTuple, cast

import torch
from torch import Tensor, nn

from ptq4vm.calibration.activation_cache import ActivationCache
from ptq4vm.models.base import Block
from ptq4vm.phases.base import PTQPhase
from ptq4vm.phases.biq.method import BlockReconstruction, compare_outputs, harden
from ptq4vm.phases.losses import sum_terms
from ptq4vm.phases.optimizers import (
    forget_parameters_,
    has_moved_weights,
    range_quantizers,
    set_learning_rates,
)
from ptq4vm.phases.retraining.part import Maps, Part
from ptq4vm.phases.retraining.stage import Retraining
from ptq4vm.phases.solver.custom import find_solver
from ptq4vm.quantizers import QuantizedLayer
from ptq4vm.settings.phases import BlockReconstructionSettings
from ptq4vm.utils import distributed


class StagedPhase(PTQPhase):
    """What the stages need of :class:`~ptq4vm.phases.BlockReconstructionModule`."""

    settings: BlockReconstructionSettings
    layers: dict[str, dict[str, QuantizedLayer]]
    """The quantized layers, by block and name."""
    learned_blocks: tuple[Block, ...]
    retrainings: nn.ModuleDict
    _cache: ActivationCache | None = None
    _moved_weights = False
    """Whether the steps have changed any integer weight so far."""

    @property
    def cache(self) -> ActivationCache:
        """The cache of the activations between blocks; only while a fit runs."""
        if self._cache is None:
            raise RuntimeError("activations are kept only during a fit")
        return self._cache

    @property
    @abstractmethod
    def reconstruction(self) -> BlockReconstruction:
        """The reconstruction of the current epoch's block."""

    @abstractmethod
    def losses(self, outputs: Maps, targets: Maps) -> dict[str, Tensor]:
        """Return the terms of the reconstruction loss by name."""

    def _log_losses(self, prefix: str, terms: dict[str, Tensor], total: Tensor) -> None:
        """Log the terms, and show the total in the progress bar, as means over the ranks."""
        named = {f"{prefix}/{name}": term for name, term in terms.items()}
        self._report_losses({**named, "loss": total})


class Stage(NamedTuple):
    """A block and its epoch, or a retrained part and its epochs."""

    blocks: tuple[str, ...]
    epochs: range
    part: type[Part] | None = None

    def layers(self, phase: StagedPhase) -> dict[str, QuantizedLayer]:
        """Return the quantized layers of the stage's blocks, by name."""
        return {name: layer for block in self.blocks for name, layer in phase.layers[block].items()}

    def position(self, phase: StagedPhase, epoch: int, batch_idx: int) -> tuple[int, int]:
        """Return the index of a batch within the stage, and the stage's number of batches."""
        batches = max(1, int(phase.trainer.num_training_batches))
        return (epoch - self.epochs[0]) * batches + batch_idx, len(self.epochs) * batches


class BlockStage(Stage):
    """Reconstructs one block in one epoch, with ``phase.reconstruction``."""

    def begin_epoch(self, phase: StagedPhase, batches_done: int) -> None:
        """Find the block's ranges and solve its weights, unless a resumed fit has done so."""
        phase.cache.reach(phase.reconstruction.block)
        quantizers = range_quantizers(self.layers(phase).values())
        has_ranges = any(quantizer.ready for quantizer in quantizers)
        if not has_ranges and batches_done == 0:  # a resumed block must not scale its inputs twice
            phase.log("biq/nearest", phase.reconstruction.begin(), sync_dist=True)

    def set_learning_rates(self, phase: StagedPhase, epoch: int, batch_idx: int) -> None:
        """Apply cosine decay within the block."""
        step, steps = self.position(phase, epoch, batch_idx)
        layers = list(self.layers(phase).values())
        set_learning_rates(phase.trainer.optimizers[0], layers, phase.settings, step / steps)

    def loss(self, phase: StagedPhase, batch: Tensor, batch_idx: int) -> Tensor:
        """Return ‖Q(x_q) − y‖² for these sequences, plus the rounding's penalty if it has one."""
        # Convert global sequence indices to indices in this rank's shard.
        index = batch // distributed.world_size()
        step, steps = self.position(phase, phase.current_epoch, batch_idx)
        reconstruction = phase.reconstruction
        losses = reconstruction.losses(index, step / steps)
        terms = {"rec": losses.reconstruction, **reconstruction.terms}
        if losses.rounding is not None:
            terms["round"] = losses.rounding
        phase._log_losses("biq", terms, losses.total)
        return losses.total

    def compare(self, phase: StagedPhase, outputs: Maps, targets: Maps) -> dict[str, Tensor]:
        """Return the built-in terms of ``phase.losses``."""
        return compare_outputs(outputs, targets)

    def end(self, phase: StagedPhase) -> None:
        """Harden the block's rounding, and log the loss before and after hardening."""
        soft, hard = phase.reconstruction.end()
        layers = self.layers(phase).values()
        phase._moved_weights = phase._moved_weights or has_moved_weights(layers)
        number = phase.learned_blocks.index(phase.reconstruction.block)
        for name, value in (("block", number), ("soft", soft), ("hard", hard)):
            phase.log(
                f"biq/{name}",
                float(value),
                on_epoch=True,
                on_step=False,
                sync_dist=True,
                batch_size=1,
            )
        forget_parameters_(phase.trainer.optimizers, layers)

    def validated_layers(self, phase: StagedPhase) -> dict[str, nn.Module]:
        """Return no replacements for validation: the quantized layers themselves learn."""
        return {}


class RetrainingStage(Stage):
    """Retrains the blocks of a part together, for several epochs."""

    part: type[Part]

    def retraining(self, phase: StagedPhase) -> Retraining:
        """Return the module that holds the part's trainable layers and its data."""
        return cast(Retraining, phase.retrainings[self.part.name])

    def begin_epoch(self, phase: StagedPhase, batches_done: int) -> None:
        """Gather the part's data in its first epoch, and when a fit resumes."""
        resumed_epoch, _ = phase.resume_position
        if phase.current_epoch in (self.epochs[0], resumed_epoch):
            self.retraining(phase).begin(phase.cache, phase.seed)

    def set_learning_rates(self, phase: StagedPhase, epoch: int, batch_idx: int) -> None:
        """Apply linear warmup and decay over all epochs of the part."""
        step, steps = self.position(phase, epoch, batch_idx)
        optimizer = phase.trainer.optimizers[0]
        self.retraining(phase).set_learning_rates(optimizer, phase.settings, step, steps)

    def loss(self, phase: StagedPhase, batch: Tensor, batch_idx: int) -> Tensor:
        """Return the part's loss on new samples; only the size of the batch counts."""
        retraining = self.retraining(phase)
        step, _ = self.position(phase, phase.current_epoch, batch_idx)
        outputs, targets = retraining.run(step, len(batch))
        terms = phase.losses(outputs, targets)
        loss = sum_terms(terms)
        prefix = f"retrain/{self.part.name}"
        phase._log_losses(prefix, {**terms, "loss": loss}, loss)
        for name, group in retraining.groups_in(phase.trainer.optimizers[0]).items():
            rate = torch.tensor(group["lr"])  # Lightning copies numbers to the GPU
            phase.log(f"{prefix}/lr_{name}", rate)
        return loss

    def compare(self, phase: StagedPhase, outputs: Maps, targets: Maps) -> dict[str, Tensor]:
        """Return the built-in terms of ``phase.losses``."""
        return self.retraining(phase).part.compare(outputs, targets)

    def end(self, phase: StagedPhase) -> None:
        """Copy the learned weights to the quantized layers, and round them."""
        retraining, layers = self.retraining(phase), self.layers(phase)
        retraining.end(layers, find_solver(phase.settings.solver))
        harden(layers.values())
        forget_parameters_(phase.trainer.optimizers, [*layers.values(), retraining])

    def validated_layers(self, phase: StagedPhase) -> dict[str, nn.Module]:
        """Return the trainable layers, which replace the quantized layers until the part ends."""
        retraining = self.retraining(phase)
        return dict(retraining.named_learners()) if retraining.is_learning else {}


AnyStage = BlockStage | RetrainingStage
