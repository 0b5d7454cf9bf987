"""BIQ: block-wise initial quantization, one block after the other.

Block Q reads x_q from the quantized blocks before it, and learns the outputs y of the float block,
its recurrent state included:

    minimize over V and s:  ‖Q(x_q; V, s) − y‖²  +  λ Σ (1 − |2 h(V) − 1|^β)

V are the roundings of the weights, s the scales of the activations. :class:`BlockReconstruction` is
the method. :func:`reconstruct_block` runs it as a plain loop,
:class:`~ptq4vm.phases.BlockReconstructionModule` as a Lightning fit.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, zip_longest
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ptq4vm.calibration.activation_cache import BlockWalk
from ptq4vm.graph import block_layers, quantized_layers
from ptq4vm.models.base import Block, MattingModel
from ptq4vm.phases.losses import layerwise_loss, reconstruction_loss, sum_terms
from ptq4vm.phases.optimizers import make_optimizer, range_quantizers, set_learning_rates
from ptq4vm.phases.solver.blocks import BlockSolver
from ptq4vm.phases.solver.input_scales import choose_input_scales, group_readers, set_input_scales
from ptq4vm.quantizers import (
    NearestRounding,
    Observer,
    QuantizedLayer,
    annealed_beta,
    cached_weights,
    dropping,
    find_rounding,
    merge_observers,
    observing,
    random_mask,
    temporary_rounding,
)
from ptq4vm.settings.phases import ReconstructionSettings

Compare = Callable[[tuple[Tensor, ...], tuple[Tensor, ...]], dict[str, Tensor]]
"""Function of a block's outputs and the float block's that returns terms of a loss by name."""


def compare_outputs(outputs: tuple[Tensor, ...], targets: tuple[Tensor, ...]) -> dict[str, Tensor]:
    """Return the terms of the reconstruction loss by name: ``rec``, the squared error."""
    return {"rec": reconstruction_loss(outputs, targets)}


class StepLosses(NamedTuple):
    """The loss of a step, and its terms, ()."""

    total: Tensor
    reconstruction: Tensor
    rounding: Tensor | None
    """The roundings' penalty, unweighted; None where it is not in the loss."""


class BlockReconstruction:
    """BIQ of one block: :meth:`begin`, optimizer steps on :meth:`losses`, and :meth:`end`.

    Args:
        block: of the quantized network; its layers are changed in place.
        walk: has reached the block.
        settings: of block reconstruction.
        scored: sequences for the losses before and after learning.
        gather: returns what each process has, where all reconstruct this block on sequences of
            their own.
        share: returns what this process does of a list of work, each n-th item for n processes.
        compare: returns the terms of the reconstruction loss.
    """

    def __init__(
        self,
        block: Block,
        walk: BlockWalk,
        settings: ReconstructionSettings,
        scored: slice = slice(None),
        gather: Callable[[Any], list[Any]] = lambda value: [value],
        share: Callable[[Any], Any] = lambda work: work,
        compare: Compare = compare_outputs,
    ) -> None:
        self.block = block
        self.walk = walk
        self.settings = settings
        self.scored = scored
        self.gather = gather
        self.share = share
        self.compare = compare
        self.terms: dict[str, Tensor] = {}
        """Terms of the last reconstruction loss by name, ()."""
        self.layers = walk.layers[block.name]

    def begin(self) -> Tensor:
        """Scale inputs, find ranges and solve weights; return the loss of nearest rounding."""
        solver = BlockSolver(self.block, self.walk, self.gather) if self.settings.solves else None
        run_each = self._run_each if solver is None else solver.run_each
        if self.settings.scale_inputs:
            sequences = self.walk.store.num_sequences if solver is None else solver.count
            self._scale_inputs(run_each, sequences)
        if solver is None:
            find_ranges(self.layers, run_each, self._choose_together)
        else:
            find_ranges(self.layers, solver.run_and_measure, self._choose_together)
            solver.add_headroom()
        # The baseline that learning has to beat.
        with temporary_rounding(self.layers, NearestRounding):
            nearest_loss = self._score()
        if solver is not None:
            solver.solve()
        return nearest_loss

    def _scale_inputs(self, run: Callable[[], None], sequences: int) -> None:
        # By size, so that each process gets as many large layers as the others.
        layers = sorted(self.layers, key=lambda layer: layer.weight.numel())
        others = group_readers(layers, partial(self._run_one, 0))
        own = choose_input_scales(
            [*others],
            run,
            self.share,
            self.settings.solves,
            others=others,
            sequences=sequences,
            gather=self.gather,
        )
        # The processes have taken the layers in turn.
        scales = chain.from_iterable(zip_longest(*self.gather(own)))
        for first, scale in zip(others, scales, strict=False):
            readers = [first, *others[first]]
            set_input_scales(readers, [scale] * len(readers))

    def losses(self, index: Tensor | slice, progress: float) -> StepLosses:
        """Return the losses of a step.

        Args:
            index: of its sequences.
            progress: share of the block's steps that are done, in [0, 1].
        """
        inputs = self.walk.inputs(self.block, "quantized", index)
        float_inputs = None
        if self.settings.drop_prob > 0.0 and f"float/{self.block.inputs[0]}" in self.walk.store:
            float_inputs = self.walk.inputs(self.block, "float", index)
        return block_step(
            reconstruct=lambda mixed_inputs: self.loss(mixed_inputs, index),
            layers=self.layers,
            inputs=inputs,
            float_inputs=float_inputs,
            settings=self.settings,
            progress=progress,
        )

    def end(self) -> tuple[Tensor, Tensor]:
        """Round for good by what was learned; return the loss before and after that."""
        soft_loss = self._score()
        harden(self.layers)
        return soft_loss, self._score()

    def loss(self, inputs: Sequence[Tensor], index: Tensor | slice) -> Tensor:
        """Return the block's reconstruction loss on inputs that stand in for its own, ()."""
        outputs = self.walk.run(self.block, "quantized", inputs, index)
        return self._sum_terms(outputs, self.walk.targets(self.block, index))

    def _sum_terms(self, outputs: tuple[Tensor, ...], targets: tuple[Tensor, ...]) -> Tensor:
        self.terms = self.compare(outputs, targets)
        return sum_terms(self.terms)

    def _choose_together(self, observer: Observer) -> tuple[Tensor, Tensor]:
        """Return scale and zero point for the values of all processes, computed by the first."""
        counts = self.gather([sample.shape[1] for sample in observer.samples])
        if len(counts) > 1:
            (place,) = self.share(range(len(counts)))
            observer = observer.thinned(counts, place)
        merged = merge_observers(self.gather(observer))
        return self.gather(merged.calculate_qparams())[0]  # type: ignore[no-any-return]

    @torch.no_grad()
    def _score(self) -> Tensor:
        return self.loss(self.walk.inputs(self.block, "quantized", self.scored), self.scored)

    def _run_each(self) -> None:
        # One at a time: an observer samples each call alike, and memory stays that of one sequence.
        for number in range(self.walk.store.num_sequences):
            self._run_one(number)

    def _run_one(self, number: int) -> None:
        sequence = slice(number, number + 1)
        inputs = self.walk.inputs(self.block, "quantized", sequence)
        self.walk.run(self.block, "quantized", inputs, sequence)


class LayerReconstruction(BlockReconstruction):
    """As AdaRound: each layer of the block on its own input, all side by side."""

    def loss(self, inputs: Sequence[Tensor], index: Tensor | slice) -> Tensor:
        """Return the summed reconstruction loss of all single layers, ()."""
        walk = self.walk
        block = self.block
        names = block_layers(walk.networks["quantized"], block)
        return layerwise_loss(
            layers=self.layers,
            originals=[walk.networks["float"].get_submodule(name) for name in names],
            run=lambda: walk.run(block, "quantized", inputs, index),
            run_float=lambda: walk.run(block, "float", walk.inputs(block, "float", index), index),
            compare=self._sum_terms,
        )


@dataclass(frozen=True)
class BlockReport:
    """The block's reconstruction loss for three roundings of its weights."""

    nearest: float
    """To nearest, before learning."""
    soft: float
    """By h(V), after learning; to nearest, where rounding is not learned."""
    hard: float
    """By h(V) ≥ ½, as the weights are in the end."""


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

    Recurrent states begin at 0. Which sequences and values are drawn is decided by torch's seed.

    Args:
        block: of ``network``.
        network: the quantized network; the block's layers are changed in place.
        inputs: from the quantized blocks before, (B, T, C, h, w) for each of ``block.inputs``.
        targets: the float block's outputs, and last its states where it has them, likewise.
        settings: of block reconstruction.
        float_inputs: from the float blocks before, which QDrop mixes into ``inputs``.
        steps: optimizer steps.
        batch_size: sequences in a step, drawn anew for each; None takes all.
        on_step: called with the number of steps done, after each.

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
    walk = BlockWalk.at(block, network, layers, inputs, float_inputs, targets)
    reconstruction = BlockReconstruction(block, walk, settings)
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


# ---- the pieces ----------------------------------------------------------------------------------


def prepare_layers(layers: Iterable[QuantizedLayer], settings: ReconstructionSettings) -> None:
    """Replace rounding to nearest by a learned one and start γ and β, in place, as set."""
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
                # Offsets of grids without a zero point stay frozen.
                parameter.requires_grad_(parameter.requires_grad and settings.learn_scales)


@torch.no_grad()
def find_ranges(
    layers: Sequence[QuantizedLayer],
    run: Callable[[], None],
    choose: Callable[[Observer], tuple[Tensor, Tensor]] = Observer.calculate_qparams,
) -> None:
    """Set the activation ranges of layers, their weights rounded to nearest.

    Args:
        layers: of one block.
        run: runs the block over all sequences.
        choose: returns scale and zero point for an observer.
    """
    with (
        temporary_rounding(layers, NearestRounding),
        observing(range_quantizers(layers), choose),
        cached_weights(layers),
    ):
        run()


def block_step(
    reconstruct: Callable[[Sequence[Tensor]], Tensor],
    layers: Sequence[QuantizedLayer],
    inputs: Sequence[Tensor],
    float_inputs: Sequence[Tensor] | None,
    settings: ReconstructionSettings,
    progress: float,
) -> StepLosses:
    """Return the loss of one step: reconstruction under QDrop, and the roundings' penalty.

    Args:
        reconstruct: runs the block on inputs and returns its reconstruction loss, ().
        layers: of the block.
        inputs: from the quantized blocks before, (B, T, C, h, w) each.
        float_inputs: from the float blocks before; None mixes none into ``inputs``.
        settings: of block reconstruction.
        progress: share of the block's steps that are done, in [0, 1].
    """
    if settings.drop_prob > 0.0 and float_inputs is not None:
        # QDrop in the block's input; dropping, below, is QDrop at its quantizers.
        pairs = zip(inputs, float_inputs, strict=True)
        inputs = [_mix(quantized, floats, settings.drop_prob) for quantized, floats in pairs]
    # Weights are rounded once a step, not once a frame; their gradient sums over the frames.
    with dropping(range_quantizers(layers), settings.drop_prob), cached_weights(layers):
        reconstruction = reconstruct(inputs)
    beta = annealed_beta(progress, settings.warmup)
    penalty = None if beta is None else _rounding_penalty(layers, beta)
    if penalty is None:
        return StepLosses(reconstruction, reconstruction, rounding=None)
    total = reconstruction + settings.rounding_weight * penalty
    return StepLosses(total, reconstruction, rounding=penalty)


def _rounding_penalty(layers: Sequence[QuantizedLayer], beta: float) -> Tensor | None:
    penalties = []
    for layer in layers:
        penalty = layer.weight_quantizer.rounding.penalty(beta)
        if penalty is not None:
            penalties.append(penalty)
    return torch.stack(penalties).sum() if penalties else None


def harden(layers: Iterable[QuantizedLayer]) -> None:
    """Round up or down for good by what was learned, in place."""
    for layer in layers:
        layer.weight_quantizer.rounding.harden()


def _mix(quantized: Tensor, floats: Tensor, drop_prob: float) -> Tensor:
    """Replace a random share of the quantized values by float ones."""
    return torch.lerp(quantized, floats, random_mask(quantized, drop_prob).to(quantized.dtype))
