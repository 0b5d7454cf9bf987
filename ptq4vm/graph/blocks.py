"""Validating a network's blocks, running them over sequences, and storing their activations."""

import mmap
import os
import shutil
import tempfile
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from ptq4vm.errors import PTQ4VMError, remedy
from ptq4vm.graph.convert import quantized_layers
from ptq4vm.graph.trace import example_frame
from ptq4vm.models.base import Block, MattingModel
from ptq4vm.models.devices import send
from ptq4vm.types import RecurrentState, in_image_format


def partition(network: MattingModel) -> tuple[Block, ...]:
    """Return the network's blocks after validation.

    Raises:
        PTQ4VMError: A quantized layer or a state is not in exactly one block, two values have one
            name, a value is not a (B, C, h, w) map, or the blocks in order do not reproduce
            ``forward_frame`` bit for bit.

    Example:
        >>> from ptq4vm.graph import partition
        >>> from ptq4vm.models import create_model
        >>> blocks = partition(create_model("rvm_mobilenetv3"))
        >>> [block.name for block in blocks if block.state is not None]
        ['decode4', 'decode3', 'decode2', 'decode1']
    """
    blocks = network.blocks()
    for name in quantized_layers(network):
        owners = [block.name for block in blocks if owns(block, name)]
        if len(owners) != 1:
            raise PTQ4VMError(
                f"Expected layer {name!r} in exactly one block, found it in {owners or 'none'}."
            )
    names = ["src", *(name for block in blocks for name in block.outputs)]
    if duplicates := [name for name in dict.fromkeys(names) if names.count(name) > 1]:
        # Activations are cached by name, so a duplicate could overwrite the input of its own block.
        raise PTQ4VMError(
            f"Expected a name of its own for each value between the blocks of {network.name}, got "
            f"{duplicates[0]!r} for several. Rename one of them."
        )
    src = example_frame(network)
    states = network.initial_state(src)
    # A state without a block would never be reconstructed. A state in two blocks would be updated
    # twice per frame.
    state_numbers = sorted(block.state for block in blocks if block.state is not None)
    if state_numbers != list(range(len(states))):
        raise PTQ4VMError(
            f"Expected each of {len(states)} states in exactly one block, found states "
            f"{state_numbers}."
        )
    with torch.no_grad():
        output = network.forward_frame(src, states)
        values, new_states = MattingModel.forward_values(network, src, states)
    for name, value in values.items():
        if value.dim() != 4:
            raise PTQ4VMError(
                f"Expected maps (B, C, h, w) between the blocks of {network.name}, got {name} "
                f"{tuple(value.shape)}. Turn tokens into maps at the end of a block."
            )
    expected = (output.fgr, output.pha, *output.state)
    actual = (values["fgr"], values["pha"], *new_states)
    pairs = zip(expected, actual, strict=True)
    if not all(torch.equal(value, from_blocks) for value, from_blocks in pairs):
        raise PTQ4VMError(
            f"Expected the blocks of {network.name} in order to equal its forward_frame; they "
            "differ."
        )
    return blocks


def named_blocks(network: MattingModel, names: Collection[str]) -> list[Block]:
    """Return the blocks with these names, in execution order."""
    return [block for block in network.blocks() if block.name in names]


def owns(block: Block, layer: str) -> bool:
    """Return whether the layer with this dotted name belongs to the block."""
    return any(layer == prefix or layer.startswith(f"{prefix}.") for prefix in block.modules)


def block_layers(network: MattingModel, block: Block) -> list[str]:
    """Return the names of the quantized layers of one block."""
    return [name for name in quantized_layers(network) if owns(block, name)]


def slim_layers(network: MattingModel, float_model: MattingModel) -> set[str]:
    """Return the names of a slim network's quantized layers that were relearned or resized."""
    blocks = [block for block in network.blocks() if block.name in network.relearned]
    names = {name for block in blocks for name in block_layers(network, block)}
    for name, layer in quantized_layers(network).items():
        if layer.weight.shape != float_model.get_parameter(f"{name}.weight").shape:
            names.add(name)
    return names


def restart_state(
    network: MattingModel, blocks: Collection[str], state: RecurrentState, src: Tensor
) -> RecurrentState:
    """Return the recurrent state with the entries of these blocks reset to their initial value.

    A slim network can reuse the float model's state only in the blocks that both have in common.

    Args:
        network: The network that gets the state.
        blocks: Names of the blocks whose state is reset.
        state: State of the float model.
        src: Frames of the clips, (B, T, 3, H, W).
    """
    if not blocks:
        return state
    emptied = {block.state for block in network.blocks() if block.name in blocks}
    empty = network.initial_state(src[:, 0])
    return tuple(empty[index] if index in emptied else old for index, old in enumerate(state))


def run_block(
    block: Block, inputs: Sequence[Tensor], state: Tensor | None = None
) -> tuple[Tensor, ...]:
    """Run a block over sequences.

    Args:
        block: The block.
        inputs: One (B, T, ...) tensor for each name in ``block.inputs``.
        state: Recurrent state before the first frame, (B, ...); required by a block with state.

    Returns:
        One (B, T, ...) tensor for each name in ``block.outputs``. A block with state appends its
        states after each frame, (B, T, ...).

    Raises:
        PTQ4VMError: The block has a state and ``state`` is None.
    """
    batch, time = inputs[0].shape[:2]
    if block.state is None:
        # No recurrence: all frames at once.
        # (B, T, C, h, w) -> (B T, C, h, w)
        outputs = block.forward(*(in_image_format(value.flatten(0, 1)) for value in inputs))
        return tuple(output.unflatten(0, (batch, time)) for output in outputs)
    if state is None:
        raise PTQ4VMError(f"Expected a recurrent state for block {block.name!r}, got none.")
    steps = []
    for t in range(time):
        step = block.forward(*(in_image_format(value[:, t]) for value in inputs), state)
        state = step[-1]
        steps.append(step)
    # torch.cat keeps the frames' memory format; torch.stack does not.
    return tuple(
        torch.cat(values).unflatten(0, (time, batch)).transpose(0, 1)
        for values in zip(*steps, strict=True)
    )


def run_blocks(
    blocks: Sequence[Block],
    values: Mapping[str, Tensor],
    state: RecurrentState,
    *,
    recompute: bool = False,
) -> tuple[dict[str, Tensor], RecurrentState]:
    """Run a network, or part of it, over sequences block by block.

    Each block processes all frames before the next block starts. The result is the same as calling
    :meth:`MattingModel.forward_values` frame by frame. Stateless blocks process all frames at once,
    which makes better use of threads and GPUs.

    Args:
        blocks: Blocks in order.
        values: Input values by name, (B, T, C, h, w), that these blocks read but do not compute;
            ``src`` for a whole network.
        state: Recurrent state of the network before the first frame, e.g.
            ``network.initial_state(src[:, 0])``.
        recompute: Use activation checkpointing: keep only the block outputs, and rerun each block
            in the backward pass. This gives the same result with less memory. Weights must not be
            cached.

    Returns:
        The activations by name and the recurrent states. The activations are the inputs and all
        block outputs, (B, T, C, h, w). The states of these blocks are returned for every frame, (B,
        T, C, h, w). Other states are unchanged.
    """
    named_values, states = dict(values), list(state)
    for block in blocks:
        block_state = None if block.state is None else state[block.state]
        inputs = [named_values[name] for name in block.inputs]
        if recompute:
            outputs = checkpoint(
                run_block, block, inputs, block_state, use_reentrant=False, preserve_rng_state=False
            )
        else:
            outputs = run_block(block, inputs, block_state)
        if block.state is not None:
            *outputs, states[block.state] = outputs  # type: ignore[assignment]
        named_values.update(zip(block.outputs, outputs, strict=True))
    return named_values, tuple(states)


_TRAINING_BYTES = 6e9
"""Bytes kept free for training on small GPUs. Larger GPUs keep half of their memory free."""


class SequenceStore:
    """Stores named tensors for N sequences, on the GPU if they fit, else in memory-mapped files.

    The operating system caches the files in memory and writes the rest to disk, so the number of
    sequences is not limited by memory. The files are unlinked, so their space is freed whenever the
    process ends. Their space is reserved in advance, since a full disk under a memory map kills the
    process.

    Args:
        folder: Folder for the files; created if missing. None keeps all in memory, with no files.
        num_sequences: N.
        device: Device on which :meth:`read` returns tensors.
    """

    def __init__(
        self, folder: str | Path | None, num_sequences: int, device: torch.device | str = "cpu"
    ) -> None:
        self.folder = None if folder is None else Path(folder)
        self.num_sequences = num_sequences
        self.device = torch.device(device)
        self._tensors: dict[str, Tensor] = {}
        self._index: Tensor | None = None
        self._index_copies: dict[torch.device, Tensor] = {}

    def __contains__(self, name: str) -> bool:
        return name in self._tensors

    def write(self, name: str, index: slice, value: Tensor) -> None:
        """Store (B, T, ...) as sequences ``index`` of ``name``.

        All sequences of a name have the same shape.

        Raises:
            PTQ4VMError: The disk is full or the folder cannot be written.
        """
        if name not in self._tensors:
            self._tensors[name] = self._allocate(name, value[0])
        self._tensors[name][index].copy_(value)

    def keep(self, name: str, values: Tensor) -> None:
        """Store all sequences of ``name``, (N, T, ...), without copying them."""
        self._tensors[name] = values

    def _allocate(self, name: str, value: Tensor) -> Tensor:
        if self.folder is None:
            return value.new_empty(self.num_sequences, *value.shape, device=self.device)
        size = 4 * self.num_sequences * value.numel()  # in bytes
        if self.device.type == "cuda":
            free, total = torch.cuda.mem_get_info(self.device)
            # Unused memory in torch's caching allocator counts as free.
            free += torch.cuda.memory_reserved(self.device)
            free -= torch.cuda.memory_allocated(self.device)
            if free - size > max(total / 2, min(_TRAINING_BYTES, 3 / 4 * total)):
                return torch.empty(self.num_sequences, *value.shape, device=self.device)
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryFile(dir=self.folder) as file:
                _reserve(file.fileno(), size)
                # The tensor keeps the map, and thus the file, alive.
                flat = torch.frombuffer(mmap.mmap(file.fileno(), size), dtype=torch.float32)
        except OSError as error:
            raise PTQ4VMError(
                f"Expected {size / 1e9:.3g} GB free in {self.folder} for the cached "
                f"activations, got: {error}, with {_free(self.folder)} GB free. {remedy(error)} Or "
                "lower num_sequences or seq_length."
            ) from error
        return flat.view(self.num_sequences, *value.shape)

    def read(self, name: str, index: Tensor | slice) -> Tensor:
        """Return sequences ``index`` of ``name``, (B, T, ...), on the device."""
        sequences = self._tensors[name]
        if isinstance(index, Tensor):
            index = self._index_on(index, sequences.device)
        return send(sequences[index], self.device)

    def _index_on(self, index: Tensor, device: torch.device) -> Tensor:
        """Copy a step's indices once, however many tensors it reads."""
        if index is not self._index:
            self._index, self._index_copies = index, {}
        if device not in self._index_copies:
            self._index_copies[device] = send(index, device)
        return self._index_copies[device]

    def drop(self, name: str) -> None:
        """Delete a name and free its space."""
        self._tensors.pop(name, None)

    def close(self) -> None:
        """Delete all names and free their space."""
        self._tensors.clear()


def _reserve(file: int, size: int) -> None:
    """Reserve ``size`` bytes for an empty file."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(file, 0, size)
        return
    zeros = memoryview(bytes(2**20))
    while size > 0:
        size -= os.write(file, zeros[:size])


def _free(folder: Path) -> str:
    return f"{shutil.disk_usage(folder).free / 1e9:.3g}" if folder.is_dir() else "?"
