"""BIQ as a Lightning fit that trains the blocks in execution order.

``plan.py`` assigns one epoch to each block and several to a retrained part. ``stages.py`` has a
class for each of the two. The hooks of :class:`BlockReconstructionModule` call the current stage,
and are listed in the order in which Lightning calls them.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import lightning.pytorch as L
import torch
from torch import Generator, Tensor, nn

from ptq4vm.calibration.activation_cache import ActivationCache
from ptq4vm.calibration.refiner import measure_refiner
from ptq4vm.data import VideoMattingDataModule
from ptq4vm.data.calibration.dataset import CalibrationSet
from ptq4vm.data.sources.base import derive_seed
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import SequenceStore, block_layers, partition, quantize_network, quantized_layers
from ptq4vm.graph.float_model import describe_float_model
from ptq4vm.metrics import Scoring
from ptq4vm.models import float_network, weights_checksum
from ptq4vm.models.base import Block, MattingModel
from ptq4vm.phases.biq.method import (
    BlockReconstruction,
    LayerReconstruction,
    compare_outputs,
    harden,
    prepare_layers,
)
from ptq4vm.phases.biq.plan import (
    choose_parts,
    has_float_layers,
    plan_stages,
    warn_of_other_network,
    warn_of_settings,
)
from ptq4vm.phases.biq.stages import AnyStage, RetrainingStage, StagedPhase
from ptq4vm.phases.fitting.custom_loader import read_loader
from ptq4vm.phases.fitting.initial_model import latest_slim, load_slim_of
from ptq4vm.phases.fitting.snapshot import substituted
from ptq4vm.phases.optimizers import (
    complete_optimizer_,
    make_optimizer,
    range_quantizers,
    report_unchanged_weights,
    set_learning_rates,
)
from ptq4vm.phases.retraining.stage import Retraining
from ptq4vm.phases.solver.custom import find_solver
from ptq4vm.phases.solver.outliers import find_outlier_sequences
from ptq4vm.quantizers import QConfig, QuantizedLayer, disable_quantization, find_rounding
from ptq4vm.settings.choices import import_choices
from ptq4vm.settings.defaults import Values, single_frames
from ptq4vm.settings.export import TargetName
from ptq4vm.settings.keywords import BlockReconstructionKeywords
from ptq4vm.settings.phases import BlockReconstructionSettings, left_out
from ptq4vm.settings.targets import choose_quantizers
from ptq4vm.types import CalibrationClip, MattingClip, MattingOutput
from ptq4vm.utils import distributed
from ptq4vm.utils.annotations import PathOption, Unpack

if TYPE_CHECKING:
    QConfigOption = QConfig | str
else:
    QConfigOption = QConfig  # with a union, the parser would lose the options of its fields

_MOVED_WEIGHTS = "ptq4vm_moved_weights"
_SCORED_SEQUENCES = 2
"""Number of sequences for a block's logged losses: enough for a log, and cheap to run."""


class BlockReconstructionModule(StagedPhase):
    """Quantizes a network block by block against the float network's own blocks.

    The defaults give our best model for the bits: the weights are solved, and each setting that is
    left out comes from :mod:`ptq4vm.settings.defaults`. For QDrop, pass ``rounding="adaround"``.

    Each epoch trains one block, so the phase sets the trainer's epochs. The hooks call
    :class:`~ptq4vm.phases.biq.method.BlockReconstruction`, which implements the method. Each step
    takes a batch of sequences. The datamodule's ``steps_per_epoch`` sets the epoch length.

    The clips may also come from a DataLoader of tensors (B, T, 3, H, W) in [0, 1], of one size. It
    is read once before the first block, and each block then takes as many steps as it has batches.

    With ``retrain_factor``, the blocks of a part learn together, for several epochs. A step then
    takes a frame or four crops for each sequence of the batch.

    Validation during a fit scores the network with the later blocks in float. A part that is being
    retrained has quantized activations, and float weights until its end.

    Args:
        network: registry name of the network, or the float network itself.
        weights: ``official``, or a file with the float network's weights.
        downsample_ratio: the network's body works at this fraction of the frame's size.
        qconfig: bits, grids and placement of the quantizers; in Python also just ``"W4A8"``.
        output: path of the quantized checkpoint; by default in the folder of the fit.
        scoring: ``float`` or ``png8`` metrics.
        target: integer runtime to deploy to, as in ``quantize``. It sets the ``qconfig`` options
            that the runtime needs. None leaves ``qconfig`` as it is. ``auto`` is OpenVINO for
            solved weights, if it can run the quantizers.
        slim: model from a :class:`SlimModule`, quantized instead of the float network; a folder
            selects its newest model. Its blocks are the targets, since the float network has
            different channels. Scores are against the float network.
        settings: fields of :class:`BlockReconstructionSettings`.

    Raises:
        PTQ4VMError: ``granularity`` doesn't suit the placement, or
            :func:`~ptq4vm.graph.quantize_network` fails.

    Example:
        >>> from ptq4vm import BlockReconstructionModule
        >>> phase = BlockReconstructionModule(qconfig="W4A8", drop_prob=0.1)
        >>> phase.settings.drop_prob, phase.settings.rounding_lr, len(phase.blocks)
        (0.1, 0.015, 25)
    """

    epoch_is = "block"
    log_name = "biq"
    takes_loader = True
    keeps_sequences = True
    reconstruction_class: type[BlockReconstruction] = BlockReconstruction
    """Class that reconstructs a block unless ``granularity`` is ``layer``; can be overridden."""

    def __init__(
        self,
        network: str | MattingModel = "rvm_mobilenetv3",
        weights: str = "official",
        downsample_ratio: float = 1.0,
        qconfig: QConfigOption = QConfig(),  # noqa: B008  (frozen)
        output: PathOption | None = None,
        scoring: Scoring = "float",
        target: TargetName | Literal["auto"] | None = "auto",
        slim: PathOption | None = None,
        **settings: Unpack[BlockReconstructionKeywords],
    ) -> None:
        given = BlockReconstructionSettings(**settings)  # type: ignore[arg-type]  # takes classes
        if isinstance(qconfig, str):
            qconfig = QConfig(qconfig)
        elif isinstance(qconfig, Mapping):  # from the hyperparameters of a checkpoint
            qconfig = QConfig(**qconfig)
        self._defaults = given.defaults(qconfig.bits)
        options = given.chosen(qconfig.bits)
        qconfig, target, of_quantizers = choose_quantizers(qconfig, target, self._defaults)
        options.require_placement(qconfig)
        find_rounding(options.rounding)  # fail early if a custom class has an error
        find_solver(options.solver)
        teacher = float_network(network, weights, downsample_ratio)
        slim = None if slim is None else latest_slim(slim)
        start = teacher if slim is None else load_slim_of(teacher, slim)
        quantized = quantize_network(start, qconfig)
        super().__init__(quantized, qconfig, teacher, options, output, scoring)
        self.chosen = of_quantizers | {name: getattr(options, name) for name in left_out(given)}
        source = weights if isinstance(network, str) else None
        self._in_memory = [teacher] if source is None else []
        origin = quantized.float_model = describe_float_model(teacher, source, self._probe)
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
        self._slim_model = [] if slim is None else [start]  # a list hides it from Lightning
        self._find_blocks()
        prepare_layers(quantized_layers(self.network).values(), options)
        self._has_ended = False
        self._loader_order: Tensor | None = None
        """Order of the clips of a DataLoader; None with a datamodule."""
        self._make_plan(qconfig)

    def defaults(self) -> Values:  # noqa: D102
        return self._defaults | single_frames(self.model_bits, self._teacher[0])

    def _make_plan(self, qconfig: QConfig) -> None:
        parts = choose_parts(self.network, qconfig, self.settings)
        parts = [part for part in parts if not has_float_layers(self.network, part.blocks)]
        names = [block.name for block in self.learned_blocks]
        self._stages = plan_stages(names, parts, self.settings.retrain_factor or 0)
        self.retrainings = nn.ModuleDict()
        for stage in self._stages:
            if isinstance(stage, RetrainingStage):
                self.retrainings[stage.part.name] = Retraining(stage.part, stage.layers(self))
        self._retrained = [name for part in parts for name in part.blocks]
        if parts:
            self.epoch_is = "epoch"

    def _find_blocks(self) -> None:
        self.blocks = partition(self.network)
        layers = quantized_layers(self.network)
        self.layers = {}
        for block in self.blocks:
            names = block_layers(self.network, block)
            self.layers[block.name] = {name: layers[name] for name in names}
        self.learned_blocks = tuple(block for block in self.blocks if self.layers[block.name])

    def __getstate__(self) -> dict[str, Any]:
        """Omit the blocks, because ``ddp_spawn`` can't pickle their functions."""
        return {**super().__getstate__(), "blocks": (), "learned_blocks": ()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Rebuild the blocks after unpickling."""
        super().__setstate__(state)  # type: ignore[no-untyped-call]
        self._find_blocks()

    def _unfold(self) -> None:
        if self._is_finished:
            super()._unfold()
            self._find_blocks()

    @property
    def epochs(self) -> int:
        """Number of epochs: one for each block that learns, or several for a retrained part."""
        return sum(len(stage.epochs) for stage in self._stages)

    @property
    def learns(self) -> bool:
        """Whether any parameter is trained; False for round-to-nearest."""
        return self.settings.learns

    def stage_at(self, epoch: int) -> AnyStage:
        """Return the stage, a block or a retrained part, that an epoch trains."""
        return next(stage for stage in self._stages if epoch in stage.epochs)

    @property
    def current_stage(self) -> AnyStage:
        """The stage that the current epoch trains."""
        return self.stage_at(self.current_epoch)

    @property
    def block(self) -> Block:
        """The block of the current epoch, or the first block of a retrained part."""
        return next(block for block in self.blocks if block.name == self.current_stage.blocks[0])

    @property
    def finished_layers(self) -> dict[str, QuantizedLayer]:
        """The layers whose training ends with the current epoch, by name."""
        is_last = self.current_epoch == self.current_stage.epochs[-1]
        return self.current_stage.layers(self) if is_last else {}

    @property
    def reconstruction(self) -> BlockReconstruction:
        """The reconstruction of the current epoch's block."""
        by_layer = self.settings.granularity == "layer"
        kind = LayerReconstruction if by_layer else self.reconstruction_class
        return kind(
            self.block,
            self.cache,
            self.settings,
            scored=slice(0, _SCORED_SEQUENCES),
            gather=distributed.gather,
            shard=distributed.shard,
            compare=self.losses,
        )

    def fingerprint(  # noqa: D102
        self, trainer: L.Trainer | None, data: VideoMattingDataModule | None, stage: str
    ) -> dict[str, Any]:
        fingerprint = super().fingerprint(trainer, data, stage)
        if self._slim_model:
            fingerprint["slim"] = weights_checksum(self._slim_model[0])
        return fingerprint

    def _classes(self) -> list[type]:
        range_method = None if self.qconfig is None else self.qconfig.range_method
        chosen = import_choices([self.settings.rounding, self.settings.solver, range_method])
        return [*super()._classes(), self.reconstruction_class, *chosen]

    def losses(self, outputs: tuple[Tensor, ...], targets: tuple[Tensor, ...]) -> dict[str, Tensor]:
        """Return the scalar terms of the reconstruction loss by name; a subclass can add terms.

        Training minimizes their sum plus the rounding penalty. Each term is logged as ``biq/NAME``
        or ``retrain/PART/NAME``. ``rec`` is the feature map term.

        Args:
            outputs: outputs of the quantized block, (B, T, C, h, w) each, with the recurrent state
                last. For a retrained part, the feature maps that its loss compares.
            targets: the corresponding outputs of the float block.
        """
        if self._cache is None:  # no fit is running
            return compare_outputs(outputs, targets)
        return self.current_stage.compare(self, outputs, targets)

    # ---- the fit, hook by hook -------------------------------------------------------------------

    def setup(self, stage: str) -> None:
        """Warn about settings that have no effect, then prepare the data."""
        if stage == "fit" and self.trainer.is_global_zero:
            stated = vars(self.settings).keys() - self.chosen.keys()
            if self.reconstruction_class is not BlockReconstruction:
                stated.add("reconstruction_class")
            warn_of_settings(self.settings, stated, len(self._retrained))
            if not self._retrained and "retrain_factor" not in stated and self.qconfig is not None:
                warn_of_other_network(self.network, self.qconfig, self.settings)
        super().setup(stage)

    def configure_optimizers(self) -> torch.optim.Optimizer | None:
        """Return one Adam for the parameters of all blocks; None for round-to-nearest."""
        if not self.learns:
            return None
        layers = quantized_layers(self.network).values()
        return make_optimizer(layers, self.settings, self._retrained_groups())

    def on_fit_start(self) -> None:
        """Open the activation cache and load the calibration sequences into it."""
        quantizers = range_quantizers(quantized_layers(self.network).values())
        has_learned = self.retrainings.state_dict() or any(each.ready for each in quantizers)
        if self.trainer.ckpt_path is None and has_learned:
            raise PTQ4VMError(
                f"This {type(self).__name__} has learned some blocks already. Create a new one, "
                "and pass ckpt_path to resume."
            )
        super().on_fit_start()
        if self.retrainings:
            complete_optimizer_(self.trainer.optimizers[0], self._retrained_groups())
        clips: CalibrationSet | list[CalibrationClip]
        if self.matting_data is None:
            clips, batch_size = read_loader(self.trainer, self._make_teacher(self.teacher))
            shard: Sequence[int] = range(len(clips))
            self._loader_order = torch.randperm(
                len(clips), generator=Generator().manual_seed(self.seed)
            )
        else:
            clips = self.matting_data.calibration_set
            batch_size = self.matting_data.local_batch_size
            shard = distributed.shard(range(len(clips)))
        store = SequenceStore(Path(self.trainer.default_root_dir), len(shard), self.device)
        layers = {block: list(named.values()) for block, named in self.layers.items()}
        float_twin = self._slim_model[0].to(self.device) if self._slim_model else self.teacher
        frames = (clips[index].src[0] for index in shard)
        self.network.refiner_ranges = measure_refiner(float_twin, frames)
        self._cache = ActivationCache(
            store,
            self.network,
            float_twin,
            layers,
            batch_size=batch_size,
            float_sequences=None if self.learns else _SCORED_SEQUENCES,
        )
        self._cache.read_clips((clips[index] for index in shard), edges=self.settings.solves)
        if self.settings.solves:
            self._cache.outlier_sequences = find_outlier_sequences(self._cache)

    def on_train_start(self) -> None:
        """Set the first learning rates, before callbacks read them."""
        self._set_learning_rates(*self.resume_position)

    def on_train_epoch_start(self) -> None:
        """Begin the epoch's stage, unless it is under way."""
        self._has_ended = False
        if self.settings.solver is not None:  # its random numbers must repeat on resume
            torch.manual_seed(derive_seed(self.seed, self.current_epoch))
        resumed_epoch, resumed_batches = self.resume_position
        batches_done = resumed_batches if self.current_epoch == resumed_epoch else 0
        self.current_stage.begin_epoch(self, batches_done)
        self._set_learning_rates(self.current_epoch, batches_done)

    def on_train_batch_start(self, batch: Tensor, batch_idx: int) -> None:
        """Seed the random number generator for this step."""
        # Seed by step and rank: QDrop masks must repeat on resume and differ between ranks.
        step_seed = derive_seed(self.seed, self.global_step)
        torch.manual_seed(derive_seed(step_seed, distributed.rank()))

    def training_step(self, batch: Tensor, batch_idx: int) -> Tensor:
        """Return the loss of the current block or retrained part."""
        if not self.learns:
            # Lightning requires a loss, at least with several ranks, so return a dummy.
            return torch.zeros((), device=self.device, requires_grad=True)
        if self._loader_order is not None:
            batch = self._cached_sequences(self._loader_order, batch_idx)
        return self.current_stage.loss(self, batch, batch_idx)

    def _cached_sequences(self, order: Tensor, batch_idx: int) -> Tensor:
        """Return the indices that stand for a batch of a DataLoader, whose clips are cached."""
        size = self.cache.batch_size
        first = (self.current_epoch * int(self.trainer.num_training_batches) + batch_idx) * size
        places = torch.arange(first, first + size) % len(order)
        return order[places] * distributed.world_size()  # as indices into the clips of all ranks

    def optimizer_step(self, *args: Any, **kwargs: Any) -> None:
        """End a stage together with its last step, so that no checkpoint comes between them."""
        super().optimizer_step(*args, **kwargs)
        self._end_stage()

    def _end_stage(self) -> None:
        """End the stage once, if this is its last batch."""
        is_due = self.trainer.is_last_batch and self.finished_layers
        if is_due and not self._has_ended:
            self._has_ended = True
            self.current_stage.end(self)

    def on_train_batch_end(self, outputs: Any, batch: Tensor, batch_idx: int) -> None:
        """Set the next learning rates, as a scheduler would."""
        self._end_stage()  # a subclass may have replaced optimizer_step
        if not self.trainer.is_last_batch:
            self._set_learning_rates(self.current_epoch, batch_idx + 1)
        elif self.current_epoch + 1 < self.epochs:
            self._set_learning_rates(self.current_epoch + 1, 0)

    def on_fit_end(self) -> None:
        """Fold the learned parameters into the weights and write the quantized checkpoint."""
        has_chosen_rate = self.settings.learn_rounding and "rounding_lr" not in self.chosen
        if has_chosen_rate and not (self._moved_weights or self._retrained):
            report_unchanged_weights(self.trainer, "rounding_lr", self.settings.rounding_lr)
        solved = {"solved": True} if self.settings.solves else {}
        self._save({"phase": "block_reconstruction", **solved})

    def free_memory(self) -> None:
        """Free the activation cache and the retraining data."""
        super().free_memory()
        for retraining in self.retrainings.values():
            retraining.drop_data()  # type: ignore[operator]
        if self._cache is not None:
            self._cache.store.close()
            self._cache = None

    # ---- validation between blocks ---------------------------------------------------------------

    def on_validation_start(self) -> None:
        """Check that the network is calibrated, except during a fit."""
        if not self.is_fitting:
            super().on_validation_start()

    def validation_step(self, batch: MattingClip, batch_idx: int) -> MattingOutput | None:  # type: ignore[override]
        """Score the network; blocks that haven't started training run in float."""
        float_layers: list[QuantizedLayer] = []
        learners: dict[str, nn.Module] = {}
        if self.is_fitting:
            epoch = -1 if self.trainer.sanity_checking else self.current_epoch
            for stage in self._stages:
                if stage.epochs[0] > epoch:
                    float_layers += stage.layers(self).values()
            if epoch >= 0:
                learners = self.current_stage.validated_layers(self)
        with disable_quantization(float_layers), substituted(self.network, learners):
            return super().validation_step(batch, batch_idx)

    # ---- resuming --------------------------------------------------------------------------------

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Omit the rounding parameters of blocks that are finished or not yet started."""
        super().on_save_checkpoint(checkpoint)
        checkpoint[_MOVED_WEIGHTS] = self._moved_weights
        network = [*self._unfolded, self.network][0]
        for name, layer in quantized_layers(network).items():
            layer.shrink_state_(checkpoint["state_dict"], f"network.{name}.")

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Harden the rounding of finished blocks, or of all blocks outside a fit."""
        super().on_load_checkpoint(checkpoint)
        self._moved_weights = checkpoint.get(_MOVED_WEIGHTS, False)
        epoch = self.resume_position[0] if self.is_fitting else self.epochs
        for stage in self._stages:
            if stage.epochs[-1] < epoch:
                harden(stage.layers(self).values())

    # ---- helpers ---------------------------------------------------------------------------------

    def _retrained_groups(self) -> list[dict[str, Any]]:
        return [group for each in self.retrainings.values() for group in each.groups()]  # type: ignore[operator]

    def _set_learning_rates(self, epoch: int, batch_idx: int) -> None:
        """Set the learning rates for a batch; they are 0 for groups its stage doesn't train."""
        # At the end of their schedules, all rates are 0.
        optimizer = self.trainer.optimizers[0]
        set_learning_rates(optimizer, [], self.settings, progress=1.0)
        for retraining in self.retrainings.values():
            retraining.set_learning_rates(optimizer, self.settings, step=1, steps=1)  # type: ignore[operator]
        self.stage_at(epoch).set_learning_rates(self, epoch, batch_idx)
