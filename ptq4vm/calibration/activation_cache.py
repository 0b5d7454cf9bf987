"""Cache of the activations between blocks, so each block runs once over the calibration set."""

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import Literal, Self

import torch
from torch import Tensor, nn

from ptq4vm.graph import SequenceStore, run_block
from ptq4vm.graph.blocks import restart_state
from ptq4vm.graph.trace import layers_after_choice, on_meta_device
from ptq4vm.models.base import Block, MattingModel
from ptq4vm.quantizers import QuantizedLayer, cached_weights
from ptq4vm.types import CalibrationClip

Side = Literal["float", "quantized"]


class ActivationCache:
    """Activation cache: runs the networks block by block, and keeps the inputs of later blocks.

    Args:
        store: storage for the activations. For each sequence, :meth:`read_clips` adds the frames
            (``float/src`` and ``quantized/src``, (T, 3, H, W)) and the initial recurrent states
            (``first/state0`` and so on, (C, h, w)).
        network: the quantized network, or None to run only the teacher.
        teacher: the float network.
        layers: the quantized layers of each block of ``network``, by block name.
        batch_size: number of sequences per forward pass of a block.
        float_sequences: run the teacher on only the first N sequences; None for all.
    """

    def __init__(
        self,
        store: SequenceStore,
        network: MattingModel | None,
        teacher: MattingModel,
        layers: Mapping[str, Sequence[QuantizedLayer]],
        batch_size: int,
        float_sequences: int | None = None,
    ) -> None:
        self.store = store
        self.layers = layers
        self.batch_size = batch_size
        self.networks: dict[Side, MattingModel] = {"float": teacher}
        if network is not None:
            self.networks["quantized"] = network
        self.blocks: dict[Side, dict[str, Block]] = {}
        for side, side_network in self.networks.items():
            self.blocks[side] = {block.name: block for block in side_network.blocks()}
        count = store.num_sequences
        float_count = count if float_sequences is None else min(float_sequences, count)
        self.counts: dict[Side, int] = {"float": float_count, "quantized": count}
        self.outlier_sequences: Mapping[str, Sequence[int]] = {}
        """Indices of the outlier sequences that the solver skips, by block name."""
        self._position = 0

    @classmethod
    def at(
        cls,
        block: Block,
        network: MattingModel,
        layers: Sequence[QuantizedLayer],
        inputs: Sequence[Tensor],
        float_inputs: Sequence[Tensor] | None,
        targets: Sequence[Tensor],
    ) -> Self:
        """Create a cache for a single block from given activations.

        Args:
            block: a block of ``network``.
            network: the quantized network.
            layers: the quantized layers of the block.
            inputs: inputs of the quantized block, in the format of :meth:`inputs`.
            float_inputs: inputs of the teacher's block, in the same format; None if unknown.
            targets: teacher outputs, in the format of :meth:`targets`. The initial state is 0.
        """
        store = SequenceStore(None, len(inputs[0]), inputs[0].device)
        for name, value in zip(block.inputs, inputs, strict=True):
            store.keep(f"quantized/{name}", value)
        for name, value in zip(_results(block), targets, strict=True):
            store.keep(f"float/{name}", value)
        if float_inputs is not None:
            for name, value in zip(block.inputs, float_inputs, strict=True):
                store.keep(f"float/{name}", value)
        if block.state is not None:
            store.keep(f"first/state{block.state}", torch.zeros_like(targets[-1][:, 0]))
        # The targets are given, so the teacher never runs and the network can stand in for it.
        return cls(store, network, network, {block.name: layers}, batch_size=1)

    @cached_property
    def after_choice(self) -> set[nn.Module]:
        """Quantized layers that may see different pixels than the teacher, e.g. after ``topk``."""
        names = on_meta_device(layers_after_choice, self.networks["float"])
        return {self.networks["quantized"].get_submodule(name) for name in names}

    def read_clips(self, clips: Iterable[CalibrationClip], edges: bool = False) -> None:
        """Store each clip's frames and initial states, and with ``edges`` its soft-alpha mask."""
        teacher = self.networks["float"]
        for number, clip in enumerate(clips):
            sequence = slice(number, number + 1)
            for side in self.networks:
                self.store.write(f"{side}/src", sequence, clip.src[None])
            if edges:
                is_soft = (clip.teacher_pha > 0.02) & (clip.teacher_pha < 0.98)
                self.store.write("edges", sequence, is_soft.any(0, keepdim=True).float())
            states = tuple(state[None] for state in clip.first_state)
            states = restart_state(teacher, teacher.relearned, states, clip.src[None])
            for state_number, state in enumerate(states):
                self.store.write(f"first/state{state_number}", sequence, state)

    def advance_to(self, block: Block) -> None:
        """Run the networks up to a block, then run the teacher's block to get the targets."""
        self.run_up_to(block)
        self._run_over_all(block.name, "float")

    def run_up_to(self, block: Block) -> None:
        """Run the networks up to a block; drop activations that no later block reads."""
        names = list(self.blocks["float"])
        end = names.index(block.name)
        for position in range(self._position, end):
            for side in self.networks:
                self._run_over_all(names[position], side)
            self._drop_after(position)
            self._position = position + 1

    def inputs(self, block: Block, side: Side, index: Tensor | slice) -> list[Tensor]:
        """Return the block's inputs for the sequences of this index, (B, T, C, h, w) each."""
        return [self.store.read(f"{side}/{name}", index) for name in block.inputs]

    def targets(self, block: Block, index: Tensor | slice) -> tuple[Tensor, ...]:
        """Return the teacher block's outputs, then its state if any, (B, T, C, h, w) each."""
        return tuple(self.store.read(f"float/{name}", index) for name in _results(block))

    def run(
        self, block: Block, side: Side, inputs: Sequence[Tensor], index: Tensor | slice
    ) -> tuple[Tensor, ...]:
        """Run the float or quantized block. ``index`` selects the sequences' initial states."""
        return run_block(self.blocks[side][block.name], inputs, self.first_state(block, index))

    def first_state(self, block: Block, index: Tensor | slice) -> Tensor | None:
        """Return the block's state before the sequences of this index; None if it has none."""
        return None if block.state is None else self.store.read(f"first/state{block.state}", index)

    @torch.no_grad()
    def _run_over_all(self, name: str, side: Side) -> None:
        block = self.blocks[side][name]
        if f"{side}/{block.outputs[0]}" in self.store:
            return  # The teacher's outputs are already cached as this block's targets.
        count = self.counts[side]
        layers = self.layers.get(name, ()) if side == "quantized" else ()
        with cached_weights(layers):
            for start in range(0, count, self.batch_size):
                sequences = slice(start, min(start + self.batch_size, count))
                outputs = self.run(block, side, self.inputs(block, side, sequences), sequences)
                for output_name, value in zip(_results(block), outputs, strict=True):
                    self.store.write(f"{side}/{output_name}", sequences, value)

    def _drop_after(self, position: int) -> None:
        blocks = list(self.blocks["float"].values())
        needed = {name for block in blocks[position + 1 :] for name in block.inputs}
        written = {name for block in blocks[: position + 1] for name in _results(block)}
        for name in written - needed:
            for side in self.networks:
                self.store.drop(f"{side}/{name}")


def _results(block: Block) -> tuple[str, ...]:
    """Names of a block's outputs, and of its state."""
    if block.state is None:
        return block.outputs
    return (*block.outputs, f"state{block.state}")
