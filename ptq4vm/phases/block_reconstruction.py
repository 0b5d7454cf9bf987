"""BIQ as a Lightning fit, with one epoch for each block, in the order in which the blocks run.

``reconstruction.py`` has the method. The hooks of :class:`BlockReconstructionModule` stand in the
order in which Lightning calls them.
"""

import math
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import lightning.pytorch as L
import torch
from torch import Tensor

from ptq4vm import distributed
from ptq4vm.calibration.refiner import measure_refiner
from ptq4vm.calibration.walk import BlockWalk
from ptq4vm.data import VideoMattingDataModule
from ptq4vm.data.sources import derive_seed
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import SequenceStore, block_layers, partition, quantize_network, quantized_layers
from ptq4vm.graph.float_model import describe_float_model
from ptq4vm.metrics import Scoring
from ptq4vm.models import float_network, weights_checksum
from ptq4vm.models.base import Block, MattingModel
from ptq4vm.phases.base import PTQPhase
from ptq4vm.phases.fitting.starts import latest_slim, load_slim_of
from ptq4vm.phases.optimizers import make_optimizer, range_quantizers, set_learning_rates
from ptq4vm.phases.reconstruction import (
    BlockReconstruction,
    FinishedReconstruction,
    LayerReconstruction,
    compare_outputs,
    harden,
    prepare_layers,
)
from ptq4vm.phases.retraining.deep import DEEP_BLOCKS
from ptq4vm.phases.retraining.parts import RetrainedPart, choose_parts
from ptq4vm.quantizers import QConfig, QuantizedLayer, disable_quantization, find_rounding
from ptq4vm.settings.export import TargetName
from ptq4vm.settings.phases import BlockReconstructionSettings
from ptq4vm.settings.targets import find_target
from ptq4vm.types import MattingClip, MattingOutput

_SCORED_SEQUENCES = 2
"""Sequences of the logged losses of a block: enough for a log, and little work beside learning."""


class BlockReconstructionModule(PTQPhase):
    """Quantizes a network block by block against the float network's own blocks.

    Each epoch is one block, so the phase sets the trainer's epochs. What happens to a block
    is in :class:`~ptq4vm.phases.reconstruction.BlockReconstruction`, called by the hooks.
    Each step takes ``batch_size`` sequences of the datamodule; the steps of a block are the
    datamodule's ``steps_per_epoch``.

    Validation after a block scores the network with the blocks that come later in float.

    Args:
        network: registry name of the network, or the float network itself.
        weights: ``official``, or a file with the float network's weights.
        downsample_ratio: the network's body works at this fraction of the frame's size.
        qconfig: bits, grids and placement of the quantizers.
        output: path of the quantized checkpoint.
        scoring: ``float`` or ``png8`` metrics.
        target: runtime that is to run the result as integers, as in ``quantize``: it sets the
            options of ``qconfig`` that it needs. By default ``qconfig`` is unchanged.
        slim: model of a :class:`SlimModule`, which is quantized instead of the float network; of a
            folder, the newest in it. Its blocks are the targets, since the float network's have
            other channels. Scores are against the float network.
        settings: fields of :class:`BlockReconstructionSettings`.

    Raises:
        PTQ4VMError: ``granularity`` doesn't suit the placement; or as in
            :func:`~ptq4vm.graph.quantize_network`.

    Example:
        >>> from ptq4vm.phases import BlockReconstructionModule
        >>> from ptq4vm.quantizers import QConfig
        >>> phase = BlockReconstructionModule(qconfig=QConfig("W4A8"), drop_prob=0.0)
        >>> phase.settings.drop_prob, len(phase.blocks)
        (0.0, 25)
    """

    settings: BlockReconstructionSettings
    epoch_is = "block"
    logged = ("biq/nearest", "biq/rec", "biq/round", "biq/block", "biq/soft", "biq/hard")
    keeps_sequences = True
    reconstruction_class: type[BlockReconstruction] = BlockReconstruction
    """What happens to a block, unless ``granularity`` is ``layer``; a subclass can replace it."""

    def __init__(
        self,
        network: str | MattingModel = "rvm_mobilenetv3",
        weights: str = "official",
        downsample_ratio: float = 1.0,
        qconfig: QConfig = QConfig(),  # noqa: B008  (frozen)
        output: Path | None = None,
        scoring: Scoring = "float",
        target: TargetName | None = None,
        slim: Path | None = None,
        **settings: Any,
    ) -> None:
        options = BlockReconstructionSettings(**settings)
        if isinstance(qconfig, Mapping):  # from the hyperparameters of a checkpoint
            qconfig = QConfig(**qconfig)
        if target is not None:
            qconfig = find_target(target).fit(qconfig).used()
        options.require_placement(qconfig)
        find_rounding(options.rounding)  # a mistake in the user's file is told before any work
        teacher = float_network(network, weights, downsample_ratio)
        slim = None if slim is None else latest_slim(slim)
        start = teacher if slim is None else load_slim_of(teacher, slim)
        quantized = quantize_network(start, qconfig)
        origin = describe_float_model(teacher, weights if isinstance(network, str) else None)
        quantized.float_model = origin
        super().__init__(quantized, qconfig, teacher, options, output, scoring)
        self.save_settings(
            network=teacher.name,
            weights=origin["weights"],
            downsample_ratio=teacher.downsample_ratio,
            qconfig=qconfig.to_dict(),
            target=target,
            slim=slim,
        )
        self.slim = slim
        """The file of the slim model, if one is quantized."""
        self._slim_model = [] if slim is None else [start]  # in a list, as the teacher
        self._find_blocks()
        prepare_layers(quantized_layers(self.network).values(), options)
        self._walk: BlockWalk | None = None
        self._retrained = choose_parts(self.network, options)
        self._is_retrained = any(part.blocks == DEEP_BLOCKS for part in self._retrained)
        has_own_loss = type(self).losses is not BlockReconstructionModule.losses
        if self._retrained and (
            has_own_loss or self.reconstruction_class is not BlockReconstruction
        ):
            warnings.warn(
                "Most blocks are retrained, and your losses and reconstruction_class have no "
                "effect there. To apply them to all blocks, set retrain_factor to 0.",
                stacklevel=1,
            )

    def _find_blocks(self) -> None:
        self.blocks = partition(self.network)
        layers = quantized_layers(self.network)
        self.layers: dict[str, dict[str, QuantizedLayer]] = {}
        """The quantized layers, by block and name."""
        for block in self.blocks:
            names = block_layers(self.network, block)
            self.layers[block.name] = {name: layers[name] for name in names}
        self.learned_blocks = tuple(block for block in self.blocks if self.layers[block.name])

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the blocks, whose functions ``ddp_spawn`` can't send to its processes."""
        return {**super().__getstate__(), "blocks": (), "learned_blocks": ()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Find the blocks again."""
        super().__setstate__(state)  # type: ignore[no-untyped-call]
        self._find_blocks()

    def _unfold(self) -> None:
        if self._is_finished:
            super()._unfold()
            self._find_blocks()

    @property
    def epochs(self) -> int:
        """Number of blocks that learn."""
        return len(self.learned_blocks)

    @property
    def learns(self) -> bool:
        """False for rounding to nearest."""
        return self.settings.learns

    @property
    def block(self) -> Block:
        """The block of the current epoch."""
        return self.learned_blocks[self.current_epoch]

    @property
    def reconstruction(self) -> BlockReconstruction:
        """The reconstruction of the current epoch's block."""
        by_layer = self.settings.granularity == "layer"
        kind = LayerReconstruction if by_layer else self.reconstruction_class
        if any(self.block.name in part.blocks for part in self._retrained):
            kind = FinishedReconstruction
        return kind(
            self.block,
            self.walk,
            self.settings,
            scored=slice(0, _SCORED_SEQUENCES),
            gather=distributed.gather,
            share=distributed.share,
            compare=self.losses,
        )

    def contract(  # noqa: D102
        self, trainer: L.Trainer | None, data: VideoMattingDataModule | None, stage: str
    ) -> dict[str, Any]:
        contract = super().contract(trainer, data, stage)
        if self._slim_model:
            contract["slim"] = weights_checksum(self._slim_model[0])
        return contract

    def losses(self, outputs: tuple[Tensor, ...], targets: tuple[Tensor, ...]) -> dict[str, Tensor]:
        """Return the terms of a block's reconstruction loss by name, (); a subclass can add some.

        Their sum is learned, with the roundings' penalty. Each is logged as ``biq/NAME``.

        Args:
            outputs: of the quantized block, (B, T, C, h, w) each, with its recurrent state last.
            targets: likewise, of the float block.
        """
        return compare_outputs(outputs, targets)

    # ---- the fit, hook by hook -------------------------------------------------------------------

    def configure_optimizers(self) -> torch.optim.Optimizer | None:
        """Return Adam over what all blocks learn; None for rounding to nearest."""
        layers = quantized_layers(self.network).values()
        return make_optimizer(layers, self.settings) if self.learns else None

    def on_fit_start(self) -> None:
        """Open the store of activations, and read the calibration sequences into it."""
        quantizers = range_quantizers(quantized_layers(self.network).values())
        if self.trainer.ckpt_path is None and any(quantizer.ready for quantizer in quantizers):
            raise PTQ4VMError(
                f"This {type(self).__name__} has learned some blocks already. Create a new one, "
                "and pass ckpt_path to resume."
            )
        super().on_fit_start()
        clips = self.calibration.calibration_set
        share = distributed.share(range(len(clips)))
        store = SequenceStore(Path(self.trainer.default_root_dir), len(share), self.device)
        layers = {block.name: self._layers(block) for block in self.blocks}
        float_twin = self._slim_model[0].to(self.device) if self._slim_model else self.teacher
        frames = (clips[index].src[0] for index in share)
        self.network.refiner_ranges = measure_refiner(float_twin, frames)
        self._walk = BlockWalk(
            store,
            self.network,
            float_twin,
            layers,
            batch_size=self.calibration.batch_size,
            float_sequences=None if self.learns else _SCORED_SEQUENCES,
        )
        self._walk.read_clips((clips[index] for index in share), edges=self.settings.solves)

    def on_train_epoch_start(self) -> None:
        """Run both networks up to the block, and find the ranges of its activations."""
        self.walk.reach(self.block)
        if self.current_epoch == self.reached[0] and self.reached[1] > 0:
            return
        for part in self._retrained:
            if self.block.name == part.blocks[0]:
                self._retrain(part)
        self.log("biq/nearest", self.reconstruction.begin(), sync_dist=True)

    def on_train_batch_start(self, batch: Tensor, batch_idx: int) -> None:
        """Seed the step's random draws, and decay the learning rates within the block."""
        # By step and process: a resumed fit must drop the same values, and no two processes should.
        step_seed = derive_seed(self.seed, self.global_step)
        torch.manual_seed(derive_seed(step_seed, distributed.rank()))
        set_learning_rates(
            optimizer=self.trainer.optimizers[0],
            layers=self._layers(self.block),
            settings=self.settings,
            progress=self._progress(batch_idx),
        )

    def training_step(self, batch: Tensor, batch_idx: int) -> Tensor:
        """Return ‖Q(x_q) − y‖² for these sequences, plus the rounding's penalty if it has one."""
        if not self.learns:
            # Lightning wants a loss, in several processes at least; no parameter is in it.
            return torch.zeros((), device=self.device, requires_grad=True)
        # Their places in this process's share.
        index = batch // distributed.count()
        reconstruction = self.reconstruction
        losses = reconstruction.losses(index, self._progress(batch_idx))
        if losses.rounding is not None:
            self.log("biq/round", losses.rounding)
        for name, term in {"rec": losses.reconstruction, **reconstruction.terms}.items():
            self.log(f"biq/{name}", term, prog_bar=name == "rec")
        return losses.total

    def on_train_batch_end(self, *_: Any) -> None:
        """After the block's last step, round its weights for good: before Lightning validates."""
        if not self.trainer.is_last_batch:
            return
        soft, hard = self.reconstruction.end()
        for name, value in (("block", self.current_epoch), ("soft", soft), ("hard", hard)):
            self.log(
                f"biq/{name}",
                float(value),
                on_epoch=True,
                on_step=False,
                sync_dist=True,
                batch_size=1,
            )

    def on_fit_end(self) -> None:
        """Put every weight on its grid and write the quantized checkpoint."""
        solved = {"solved": True} if self.settings.solves else {}
        self._save({"phase": "block_reconstruction", **solved})

    def teardown(self, stage: str) -> None:
        """Free the store of activations."""
        super().teardown(stage)
        if self._walk is not None:
            self._walk.store.close()
            self._walk = None

    # ---- validation between blocks ---------------------------------------------------------------

    def on_validation_start(self) -> None:
        """Check that the network is calibrated, unless a fit is still at it."""
        if not self.is_fitting:
            super().on_validation_start()

    def validation_step(self, batch: MattingClip, batch_idx: int) -> MattingOutput | None:  # type: ignore[override]
        """Score the network, with blocks in float whose turn has not come."""
        float_layers: list[QuantizedLayer] = []
        if self.is_fitting:
            begun = 0 if self.trainer.sanity_checking else self.current_epoch + 1
            for block in self.learned_blocks[begun:]:
                float_layers += self._layers(block)
        with disable_quantization(float_layers):
            return super().validation_step(batch, batch_idx)

    # ---- resuming --------------------------------------------------------------------------------

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Make the roundings of learned blocks hard; without a fit, those of all blocks."""
        super().on_load_checkpoint(checkpoint)
        blocks = self.learned_blocks
        if self.is_fitting:
            epoch, _ = self.reached
            blocks = blocks[:epoch]
        for block in blocks:
            harden(self._layers(block))

    # ---- the pieces ------------------------------------------------------------------------------

    @property
    def walk(self) -> BlockWalk:
        """The activations between blocks.

        Raises:
            RuntimeError: no fit is running.
        """
        if self._walk is None:
            raise RuntimeError("activations are kept only during a fit")
        return self._walk

    def _retrain(self, part: RetrainedPart) -> None:
        steps = math.ceil(part.factor * self.trainer.num_training_batches)
        for done, loss in enumerate(part.retrain(self.walk, steps, self.seed), start=1):
            for callback in self.trainer.callbacks:  # type: ignore[attr-defined]
                if hasattr(callback, "on_retraining_step"):
                    callback.on_retraining_step(self, done, steps, loss)
        # The steps are too small to share. Devices round differently, but must keep one model.
        for name in part.blocks:
            for layer in self.layers[name].values():
                layer.load_state_dict(distributed.gather(layer.state_dict())[0])

    def _layers(self, block: Block) -> list[QuantizedLayer]:
        return list(self.layers[block.name].values())

    def _progress(self, batch_idx: int) -> float:
        return batch_idx / max(1, int(self.trainer.num_training_batches))
