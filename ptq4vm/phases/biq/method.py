"""BIQ: block-wise initial quantization, one block after the other.

Block Q takes its input x_q from the preceding quantized blocks. It learns to match the outputs y of
the float block, including the recurrent state:

    minimize over V and s:  ‖Q(x_q; V, s) − y‖²  +  λ Σ (1 − |2 h(V) − 1|^β)

V are the AdaRound variables of the weights, and s the activation scales.
:class:`BlockReconstruction` implements the method. :func:`reconstruct_block` runs it as a plain
loop, and :class:`~ptq4vm.phases.BlockReconstructionModule` as a Lightning fit.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, zip_longest
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ptq4vm.calibration.activation_cache import ActivationCache
from ptq4vm.graph import block_layers, quantized_layers, run_block
from ptq4vm.graph.replay import Replayed
from ptq4vm.models.base import Block, MattingModel
from ptq4vm.phases.losses import layerwise_loss, reconstruction_loss, sum_terms
from ptq4vm.phases.optimizers import make_optimizer, range_quantizers, set_learning_rates
from ptq4vm.phases.solver.blocks import BlockSolver
from ptq4vm.phases.solver.custom import find_solver
from ptq4vm.phases.solver.headroom import widen_pooled_
from ptq4vm.phases.solver.input_scales import choose_input_scales, group_readers, set_input_scales
from ptq4vm.quantizers import (
    NearestRounding,
    Observer,
    QuantizedLayer,
    WeightQuantizer,
    annealed_beta,
    cached_weights,
    dropping,
    find_rounding,
    observing,
    random_mask,
    temporary_rounding,
)
from ptq4vm.quantizers.fake_quantize import ChooseQParams
from ptq4vm.quantizers.observers import calculate_qparams, gather_observer
from ptq4vm.settings.phases import ReconstructionSettings

Compare = Callable[[tuple[Tensor, ...], tuple[Tensor, ...]], dict[str, Tensor]]
"""Loss function that maps quantized and float block outputs to named loss terms."""


def compare_outputs(outputs: tuple[Tensor, ...], targets: tuple[Tensor, ...]) -> dict[str, Tensor]:
    """Return the terms of the reconstruction loss by name: ``rec``, the squared error."""
    return {"rec": reconstruction_loss(outputs, targets)}


class StepLosses(NamedTuple):
    """The total loss of a step and its terms, all scalars."""

    total: Tensor
    reconstruction: Tensor
    rounding: Tensor | None
    """The unweighted rounding penalty; None if the loss doesn't include it."""


class BlockReconstruction:
    """BIQ of one block: :meth:`begin`, optimizer steps on :meth:`losses`, and :meth:`end`.

    One object serves a block from its beginning to its end.

    Args:
        block: block of the quantized network; its layers are changed in place.
        cache: activation cache, advanced to this block.
        settings: block reconstruction settings.
        scored: sequences on which the loss is measured before and after learning.
        gather: all-gather function, for ranks that each reconstruct the block on their own shard.
        shard: returns this rank's shard of a list: every n-th item for n ranks.
        compare: returns the terms of the reconstruction loss.
    """

    def __init__(
        self,
        block: Block,
        cache: ActivationCache,
        settings: ReconstructionSettings,
        scored: slice = slice(None),
        gather: Callable[[Any], list[Any]] = lambda value: [value],
        shard: Callable[[Any], Any] = lambda work: work,
        compare: Compare = compare_outputs,
    ) -> None:
        self.block = block
        self.cache = cache
        self.settings = settings
        self.scored = scored
        self.gather = gather
        self.shard = shard
        self.compare = compare
        self.terms: dict[str, Tensor] = {}
        """Scalar terms of the latest reconstruction loss, by name."""
        self.layers = cache.layers[block.name]
        self._run = partial(_run_block, cache.blocks["quantized"][block.name], self.layers)
        self._run_step: Callable[..., tuple[Tensor, ...]] = self._run

    def replay_steps(self) -> None:
        """Replay the block's passes in the following steps as a CUDA graph."""
        modules = map(self.cache.networks["quantized"].get_submodule, self.block.modules)
        self._run_step = Replayed(self._run, modules)

    def begin(self) -> Tensor:
        """Scale inputs, find ranges and solve weights; return the loss of nearest rounding."""
        solver = None
        if self.settings.solves:
            round_weight = find_solver(self.settings.solver)
            solver = BlockSolver(self.block, self.cache, self.gather, round_weight)
        run_each = self._run_each if solver is None else solver.run_each
        if self.settings.scale_inputs:
            sequences = self.cache.store.num_sequences if solver is None else solver.count
            self._scale_inputs(run_each, sequences)
        if solver is None:
            find_ranges(self.layers, run_each, self._synced_qparams)
        else:
            find_ranges(self.layers, solver.run_and_measure, self._synced_qparams)
            solver.add_headroom()
        if self.settings.pooled_headroom is not None:
            widen_pooled_(self.layers, self.settings.pooled_headroom)
        # The baseline that learning has to beat.
        with temporary_rounding(self.layers, NearestRounding):
            nearest_loss = self._score()
        if solver is not None:
            solver.solve()
        return nearest_loss

    def losses(self, index: Tensor | slice, progress: float) -> StepLosses:
        """Return the losses of a step.

        Args:
            index: indices of the sequences in the batch.
            progress: fraction of the block's steps that are done, in [0, 1].
        """
        settings = self.settings
        inputs = self._inputs(index)
        with dropping(range_quantizers(self.layers), settings.drop_prob):
            reconstruction = self.loss(inputs, index)
        penalty = self._rounding_penalty(progress)
        if penalty is None:
            return StepLosses(reconstruction, reconstruction, rounding=None)
        total = reconstruction + settings.rounding_weight * penalty
        return StepLosses(total, reconstruction, rounding=penalty)

    def loss(self, inputs: Sequence[Tensor], index: Tensor | slice) -> Tensor:
        """Return ‖Q(x_q) − y‖², a scalar, for these inputs of the sequences ``index``."""
        run = self._run_step if torch.is_grad_enabled() else self._run
        outputs = run(inputs, self.cache.first_state(self.block, index))
        targets = self.cache.targets(self.block, index)
        self.terms = self.compare(outputs, targets)
        return sum_terms(self.terms)

    def end(self) -> tuple[Tensor, Tensor]:
        """Harden the learned rounding; return the loss before and after hardening."""
        self._run_step = self._run  # this frees a graph's memory
        soft_loss = self._score()
        harden(self.layers)
        return soft_loss, self._score()

    def state_dict(self) -> dict[str, Any]:
        """Return what a fit that resumes within this block restores, instead of calling `begin`.

        These are the attributes that hold a tensor, a number or a string. A subclass that keeps
        anything else overrides this method and :meth:`load_state_dict`.
        """
        return {
            name: x for name, x in vars(self).items() if isinstance(x, Tensor | int | float | str)
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a :meth:`state_dict`, whose tensors are on the block's device."""
        vars(self).update(state)

    def _inputs(self, index: Tensor | slice) -> list[Tensor]:
        """Return x_q. QDrop replaces a random fraction of its values by the float block's."""
        inputs = self.cache.inputs(self.block, "quantized", index)
        drop_prob = self.settings.drop_prob
        if drop_prob == 0.0 or f"float/{self.block.inputs[0]}" not in self.cache.store:
            return inputs
        pairs = zip(inputs, self.cache.inputs(self.block, "float", index), strict=True)
        return [torch.lerp(x, floats, random_mask(x, drop_prob).to(x.dtype)) for x, floats in pairs]

    def _rounding_penalty(self, progress: float) -> Tensor | None:
        """Return Σ (1 − |2 h(V) − 1|^β); None during the warm-up, or if no rounding has one."""
        beta = annealed_beta(progress, self.settings.warmup)
        if beta is None:
            return None
        of_layers = [layer.weight_quantizer.rounding.penalty(beta) for layer in self.layers]
        penalties = [penalty for penalty in of_layers if penalty is not None]
        return torch.stack(penalties).sum() if penalties else None

    def _scale_inputs(self, run: Callable[[], None], sequences: int) -> None:
        # Sort by size to balance the large layers across ranks.
        layers = sorted(self.layers, key=lambda layer: layer.weight.numel())
        others = group_readers(layers, partial(self._run_one, 0))
        own = choose_input_scales(
            [*others],
            run,
            self.shard,
            self.settings.solves,
            others=others,
            sequences=sequences,
            gather=self.gather,
        )
        # The layers were sharded round-robin, so interleave the results.
        scales = chain.from_iterable(zip_longest(*self.gather(own)))
        for first, scale in zip(others, scales, strict=False):
            readers = [first, *others[first]]
            set_input_scales(readers, [scale] * len(readers))

    def _synced_qparams(self, observers: Sequence[Observer]) -> list[tuple[Tensor, Tensor]]:
        """Merge the observers of all ranks; return the scales and zero points of rank 0."""
        merged = []
        for observer in observers:
            counts = self.gather([sample.shape[1] for sample in observer.samples])
            if len(counts) > 1:
                (place,) = self.shard(range(len(counts)))
                observer = observer.thinned(counts, place)
            merged.append(gather_observer(observer, self.gather, self.cache.store.device))
        return self.gather(calculate_qparams(merged))[0]  # type: ignore[no-any-return]

    @torch.no_grad()
    def _score(self) -> Tensor:
        return self.loss(self.cache.inputs(self.block, "quantized", self.scored), self.scored)

    def _run_each(self) -> None:
        # Run one sequence per call: observers sample each call equally, and memory stays low.
        for number in range(self.cache.store.num_sequences):
            self._run_one(number)

    def _run_one(self, number: int) -> None:
        sequence = slice(number, number + 1)
        inputs = self.cache.inputs(self.block, "quantized", sequence)
        self.cache.run(self.block, "quantized", inputs, sequence)


class LayerReconstruction(BlockReconstruction):
    """Layer-wise reconstruction as in AdaRound, for all layers of the block in parallel."""

    def loss(self, inputs: Sequence[Tensor], index: Tensor | slice) -> Tensor:
        """Return the sum of the per-layer reconstruction losses, a scalar."""
        cache = self.cache
        block = self.block
        names = block_layers(cache.networks["quantized"], block)
        return layerwise_loss(
            layers=self.layers,
            originals=[cache.networks["float"].get_submodule(name) for name in names],
            run=lambda: self._run(inputs, cache.first_state(block, index)),
            run_float=lambda: cache.run(block, "float", cache.inputs(block, "float", index), index),
            compare=self._sum_terms,
        )

    def _sum_terms(self, outputs: tuple[Tensor, ...], targets: tuple[Tensor, ...]) -> Tensor:
        self.terms = self.compare(outputs, targets)
        return sum_terms(self.terms)


@dataclass(frozen=True)
class BlockReport:
    """The block's reconstruction loss for three roundings of its weights."""

    nearest: float
    """Loss with round-to-nearest, before learning."""
    soft: float
    """Loss after learning, with soft rounding h(V), or nearest if rounding isn't learned."""
    hard: float
    """Loss with the final, hard rounding h(V) ≥ ½."""


def reconstruct_block(
    block: Block,
    network: MattingModel,
    inputs: Sequence[Tensor],
    targets: Sequence[Tensor],
    settings: ReconstructionSettings,
    *,
    float_inputs: Sequence[Tensor] | None = None,
    steps: int = 100,
    batch_size: int | None = None,
    on_step: Callable[[int], None] | None = None,
) -> BlockReport:
    """Find the ranges of a block, learn its rounding and scales, and make the rounding hard.

    Recurrent states start at 0. Sampling of sequences and values uses torch's global seed.

    Args:
        block: a block of ``network``.
        network: the quantized network; the block's layers are changed in place.
        inputs: outputs of the preceding quantized blocks, (B, T, C, h, w) for each of
            ``block.inputs``.
        targets: the float block's outputs, followed by its states if any, (B, T, C, h, w) each.
        settings: block reconstruction settings.
        float_inputs: outputs of the preceding float blocks, which QDrop mixes into ``inputs``.
        steps: optimizer steps.
        batch_size: number of sequences sampled for each step; None uses all.
        on_step: called after each step with the number of steps done.

    Example:
        >>> import torch
        >>> from ptq4vm import QConfig
        >>> from ptq4vm.phases.biq.method import ReconstructionSettings, reconstruct_block
        >>> from ptq4vm.graph import partition, quantize_network, run_block
        >>> from ptq4vm.models import create_model
        >>> _ = torch.manual_seed(0)
        >>> teacher = create_model("rvm_mobilenetv3")  # random weights
        >>> network = quantize_network(teacher, QConfig(first_last_bits=4, range_method="minmax"))
        >>> src = torch.rand(2, 3, 3, 32, 32)  # two sequences of three frames
        >>> targets = run_block(teacher.blocks()[0], [src])
        >>> settings = ReconstructionSettings(drop_prob=0.0)
        >>> report = reconstruct_block(partition(network)[0], network, [src], targets, settings)
        >>> report.hard < report.nearest
        True
    """
    quantized = quantized_layers(network)
    layers = [quantized[name] for name in block_layers(network, block)]
    cache = ActivationCache.at(block, network, layers, inputs, float_inputs, targets)
    reconstruction = BlockReconstruction(block, cache, settings)
    prepare_layers(layers, settings)
    nearest_loss = reconstruction.begin()
    if settings.learns:
        optimizer = make_optimizer(layers, settings)
        for step in range(steps):
            progress = step / steps
            set_learning_rates(optimizer, layers, settings, progress)
            index: Tensor | slice = slice(None)
            if batch_size is not None:
                index = torch.randperm(len(inputs[0]))[:batch_size]
            loss = reconstruction.losses(index, progress).total
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            if on_step is not None:
                on_step(step + 1)
    soft_loss, hard_loss = reconstruction.end()
    return BlockReport(float(nearest_loss), float(soft_loss), float(hard_loss))


# ---- helpers -------------------------------------------------------------------------------------


def _run_block(
    block: Block, layers: Sequence[QuantizedLayer], inputs: Sequence[Tensor], state: Tensor | None
) -> tuple[Tensor, ...]:
    # Round the weights once, not per frame. Their gradient sums over the frames.
    with cached_weights(layers):
        return run_block(block, inputs, state)


def prepare_layers(layers: Iterable[QuantizedLayer], settings: ReconstructionSettings) -> None:
    """Add learned rounding, γ and β to the layers in place, if the settings enable them."""
    if not settings.learn_rounding:
        return
    rounding_class, arguments = find_rounding(settings.rounding)
    for layer in layers:
        quantizer = layer.weight_quantizer
        quantizer.rounding = rounding_class.from_float(layer.weight, quantizer.grid, **arguments)
        if settings.affine_lr > 0:
            layer.start_affine(per_channel=True)
        for activation_quantizer in layer.activation_quantizers:
            for parameter in activation_quantizer.parameters():
                # Quantizers without a zero point keep their offset frozen.
                parameter.requires_grad_(parameter.requires_grad and settings.learn_scales)


@torch.no_grad()
def find_weight_ranges(
    layers: Sequence[QuantizedLayer], gather: Callable[[Any], list[Any]]
) -> None:
    """Search the ranges of float weights on their device, and start their roundings from there."""
    own = [WeightQuantizer(layer.weight, layer.weight_quantizer.spec).grid[:2] for layer in layers]
    # Devices may break a tie differently, so all ranks copy rank 0.
    for layer, (scale, zero_point) in zip(layers, gather(own)[0], strict=True):
        quantizer = layer.weight_quantizer
        quantizer.scale.copy_(scale)
        quantizer.zero_point.copy_(zero_point)
        quantizer.restart_rounding_(layer.weight)


@torch.no_grad()
def find_ranges(
    layers: Sequence[QuantizedLayer],
    run: Callable[[], None],
    choose: ChooseQParams = calculate_qparams,
) -> None:
    """Calibrate the activation ranges of layers, with the weights rounded to nearest.

    Args:
        layers: the layers of one block.
        run: runs the block over all sequences.
        choose: returns scale and zero point for each observer.
    """
    with (
        temporary_rounding(layers, NearestRounding),
        observing(range_quantizers(layers), choose),
        cached_weights(layers),
    ):
        run()


def harden(layers: Iterable[QuantizedLayer]) -> None:
    """Switch the learned roundings from soft to hard, in place."""
    for layer in layers:
        layer.weight_quantizer.rounding.harden()
