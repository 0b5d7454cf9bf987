"""Base class of matting networks, with their blocks, recurrent state and time loop."""

import copy
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import chain
from types import MappingProxyType
from typing import Any, Self

import torch
from torch import Tensor, nn

from ptq4vm.errors import PTQ4VMError
from ptq4vm.settings.export import TargetName
from ptq4vm.settings.frames import MaskUse
from ptq4vm.types import FrameModel, MattingOutput, NetworkFacts, RecurrentState, in_image_format
from ptq4vm.utils.values import to_builtin

OutputRanges = dict[str, list[list[float]]]
"""The lowest and the highest values of the output channels, by layer, in the order of a frame."""


@dataclass(frozen=True)
class Block:
    """Functional closure: the smallest subgraph that contains its recurrent state.

    ``forward`` takes the values named in ``inputs``, followed by the recurrent state if ``state``
    is set. It returns a tuple with one tensor for each name in ``outputs``, followed by the new
    state if ``state`` is set. It must look up its layers on the network at each call, so that
    replaced layers are used.
    """

    name: str
    inputs: tuple[str, ...]
    outputs: tuple[str, ...]
    forward: Callable[..., tuple[Tensor, ...]]
    modules: tuple[str, ...] = ()
    """Dotted names of the submodules whose layers belong to this block."""
    state: int | None = None
    """Index of the recurrent state in this block; None if the block is stateless."""


def chained_blocks(
    first: str,
    prefix: str,
    count: int,
    taps: Mapping[int, str],
    forward: Callable[[int, Tensor], tuple[Tensor]],
) -> list[Block]:
    """Return the modules ``prefix.0``, ``prefix.1``, ... of an encoder as a chain of blocks.

    Args:
        first: Name of the value that the first block reads.
        prefix: Dotted name of the parent module.
        count: Number of modules.
        taps: Output names by module index, for outputs that other blocks read too; the others are
            named as their block.
        forward: Function of the module index and its input.
    """
    blocks = []
    previous = first
    for index in range(count):
        name = f"{prefix}.{index}"
        value = taps.get(index, name)
        # partial, since a lambda would see the loop's last index.
        blocks.append(Block(name, (previous,), (value,), partial(forward, index), (name,)))
        previous = value
    return blocks


def on_cpu(network: MattingModel) -> MattingModel:
    """Return the network if it is on the CPU, else a CPU copy."""
    return network if network.runs_on.type == "cpu" else copy.deepcopy(network).cpu()


def frame_channels(network: FrameModel) -> int:
    """Return the number of channels of a network's frames: 4 if it takes a mask, else 3."""
    return 3 if getattr(network, "mask", None) is None else 4


def scoring_ratio(network: FrameModel, of_clip: float | None) -> float:
    """Return the downsample ratio at which a network is scored on a clip.

    This is the clip's ratio, unless the network has a fixed ratio, or was given one below 1.
    """
    if of_clip is None or network.fixed_ratio is not None or network.downsample_ratio < 1:
        return network.downsample_ratio
    return of_clip


@contextmanager
def at_scoring_ratio(network: FrameModel, of_clip: float | None) -> Iterator[None]:
    """Run a network at its :func:`scoring_ratio` inside the context."""
    if of_clip in (None, 1):  # so that any module with `unroll` can be scored on small frames
        yield
        return
    own = network.downsample_ratio
    network.downsample_ratio = scoring_ratio(network, of_clip)
    try:
        yield
    finally:
        network.downsample_ratio = own


def never_in_place(module: nn.Module) -> None:
    """Make all activations of a module allocate their output.

    Once batch norm is folded, in-place activations would overwrite convolution outputs that
    calibration has captured.
    """
    for child in module.modules():
        if getattr(child, "inplace", False):
            child.inplace = False  # type: ignore[assignment]


class MattingModel(nn.Module, ABC):
    """Matting network, defined as blocks over named values.

    The value ``src`` is given. The blocks must produce ``fgr`` and ``pha``, and may produce
    ``pha_unclamped``, alpha before the clamp to [0, 1], through which calibration has a gradient
    everywhere. All values are maps, (B, C, h, w). A network that predicts no foreground returns the
    frame as ``fgr``. A subclass follows these rules:

    * **Blocks** run in order, and have unique names. Each quantized layer belongs to one block,
      which lists its submodule. Small blocks need less memory; in large blocks, layers can
      compensate for each other's errors. ``ptq4vm.graph.partition`` checks them.
    * **States** start as zeros. Each belongs to one block, which takes it as the last argument and
      returns the updated state last. A model without states returns ``()``. With a
      ``state_bound``, an exported model can store them in 8 bits.
    * **Layers** are ``nn.Conv2d`` and ``nn.Linear`` modules that are called; all else stays float.
      ``nn.MultiheadAttention`` never calls its own layers, and a subclass of a layer may do more
      in its ``forward``, such as padding. Both are refused.
    * **BatchNorm** directly after a convolution is folded into it, and any other stays float. Use
      a separate activation module for each call.
    * **Sizes** come from tensors (``reshape_as``, ``interpolate`` to a ``shape``), so that an
      exported model can take frames of any size.
    * **Published weights** with other names need ``rename_weights``, as in MODNet.
    * **The constructor** takes ``downsample_ratio`` and everything in ``arguments``.
    """

    name: str
    """Registry name of the network, e.g. ``rvm_mobilenetv3``."""
    arguments: Mapping[str, Any] = MappingProxyType({})
    """Plain-JSON arguments of :func:`create_model`, besides the name, that rebuild this network."""
    state_bound: float | None = None
    """Upper bound of the absolute values of all recurrent states; None if unknown."""
    float_model: dict[str, Any] | None = None
    """Location and checksum of the float weights that a quantized network came from."""
    refiner_ranges: list[list[float]] | None = None
    """Largest magnitude of each input channel of the refiner layers, in a quantized RVM."""
    output_ranges: OutputRanges | None = None
    """Ranges of the quantized layers, from which exports make output grids."""
    target: TargetName | None = None
    """Export target that a quantized network was calibrated for; None if there is none."""
    qconfig: Any = None
    """Configuration of the conversion, a :class:`ptq4vm.QConfig`; None for a float network."""
    facts: NetworkFacts | None = None
    """None: the facts follow from the layers, see :func:`ptq4vm.graph.network_facts`."""
    fixed_ratio: float | None = None
    """None: any downsample ratio can be set."""
    fixed_size: tuple[int, int] | None = None
    """Required frame height and width; None if the size can vary."""
    own_size: tuple[int, int] | None = None
    """Height and width to which the network resizes all frames; None if it doesn't resize."""
    fixed_batch: int | None = None
    """None: any number of frames can be processed at once."""
    mask: MaskUse | None = None
    """Which frames need a mask as their fourth channel; None if frames are RGB."""
    working_multiple: int | None = None
    """None: the network can't be exported for all downsample ratios at once.

    Otherwise its body reads what :meth:`downsample` returns, whose sides are multiples of this,
    rounded up; 1 rounds down.
    """
    refines: bool = False
    """Whether it refines the body's matte at downsample ratios below 1: :meth:`compose_small`."""
    relearned: tuple[str, ...] = ()
    """Blocks of a slim network whose weights and states differ from the float model's."""
    sensitive_modules: tuple[str, ...] = ()
    """Modules that add much error at 8 bits and take little time; BIQ's ``float_layers``."""
    frame_bits: int = 32
    """Frames are floats."""
    example_size: tuple[int, int] = (64, 64)
    """Height and width of the frame with which layers are traced."""
    # A class attribute, so that a network without the argument works at the frame's own size.
    _downsample_ratio = 1.0

    @property
    def runs_on(self) -> torch.device:
        """Device of the first parameter or buffer; the CPU for a network without any."""
        tensor = next(chain(self.parameters(), self.buffers()), None)
        return torch.device("cpu") if tensor is None else tensor.device

    def eval(self) -> Self:
        """Switch to evaluation mode, also if a subclass's ``train`` returns nothing."""
        self.train(False)
        return self

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Put the network into evaluation mode for the duration of a context."""
        # Per module, since some modules may be in evaluation mode inside a training network.
        modes = [(module, module.training) for module in self.modules()]
        self.eval()
        try:
            yield
        finally:
            for module, training in modes:
                module.training = training

    @property
    def downsample_ratio(self) -> float:
        """Scale of the network's body relative to the frame size, in (0, 1].

        Raises:
            PTQ4VMError: It is set to a value outside (0, 1].
        """
        return self._downsample_ratio

    @downsample_ratio.setter
    def downsample_ratio(self, ratio: float) -> None:
        ratio = to_builtin(ratio)
        if isinstance(ratio, bool) or not isinstance(ratio, int | float) or not 0 < ratio <= 1:
            raise PTQ4VMError(
                f"Expected downsample_ratio in (0, 1], got {ratio!r}. Use 1 for the full frame "
                "size, or e.g. 0.25 for HD frames."
            )
        if self.fixed_ratio not in (None, ratio):
            raise PTQ4VMError(
                f"{self.name} works only at downsample_ratio {self.fixed_ratio:g}, got {ratio:g}. "
                "Leave it out, or resize frames inside the network."
            )
        self._downsample_ratio = float(ratio)

    @abstractmethod
    def blocks(self) -> tuple[Block, ...]:
        """Return the network's blocks in topological order."""

    @abstractmethod
    def initial_state(self, src: Tensor) -> RecurrentState:
        """Return the zero state for frames like ``src`` (B, 3, H, W).

        The tuple is empty for a per-frame network.
        """

    def downsample(self, src: Tensor) -> Tensor:
        """Return the frame at the size at which the body works, by :attr:`downsample_ratio`."""
        raise NotImplementedError(f"{self.name} has no working_multiple")

    def compose_small(self, values: dict[str, Tensor]) -> tuple[Tensor, Tensor]:
        """Return foreground and alpha without refinement from the values of a frame."""
        raise NotImplementedError(f"{self.name} doesn't refine")

    def rename_weights(self, state: dict[str, Tensor]) -> dict[str, Tensor]:
        """Map the tensors of a published checkpoint to the names of this network's state dict.

        By default the names are equal.
        """
        return state

    def forward_values(
        self, src: Tensor, state: RecurrentState
    ) -> tuple[dict[str, Tensor], RecurrentState]:
        """Run the blocks over one frame.

        Args:
            src: (B, 3, H, W), RGB in [0, 1].
            state: Recurrent state after the previous frame, or :meth:`initial_state`.

        Returns:
            All named values, and the new state.
        """
        return _run_frame(self.blocks(), src, state)

    def next_state(self, src: Tensor, state: RecurrentState) -> RecurrentState:
        """Return the state after a frame, without running the blocks that only make its mattes."""
        blocks = list(self.blocks())
        while blocks and blocks[-1].state is None:
            blocks.pop()
        _, state = _run_frame(blocks, src, state)
        return state

    def forward_frame(self, src: Tensor, state: RecurrentState) -> MattingOutput:
        """Process one frame, (B, 3, H, W) RGB in [0, 1], given the previous state."""
        values, state = self.forward_values(src, state)
        return MattingOutput(values["fgr"], values["pha"], state)

    def unroll(self, src: Tensor, state: RecurrentState | None = None) -> MattingOutput:
        """Process a sequence, (B, T, 3, H, W), and return the state after its last frame.

        ``state`` defaults to :meth:`initial_state`.
        """
        return unroll_frames(self, src, state)

    # Calling the module processes a clip, as a training loop expects.
    forward = unroll


def _run_frame(
    blocks: Sequence[Block], src: Tensor, state: RecurrentState
) -> tuple[dict[str, Tensor], RecurrentState]:
    # Convolutions keep this memory format.
    values = {"src": in_image_format(src)}
    new_state = list(state)
    # Old states are read and new ones stored separately, so no block sees another's new state.
    for block in blocks:
        arguments = [values[name] for name in block.inputs]
        if block.state is not None:
            *outputs, new_state[block.state] = block.forward(*arguments, state[block.state])
        else:
            outputs = list(block.forward(*arguments))
        values.update(zip(block.outputs, outputs, strict=True))
    return values, tuple(new_state)


def unroll_frames(
    model: FrameModel, src: Tensor, state: RecurrentState | None = None
) -> MattingOutput:
    """Process a sequence frame by frame, as :meth:`FrameModel.unroll`."""
    state = model.initial_state(src[:, 0]) if state is None else state
    fgr, pha = [], []
    for frame in src.unbind(1):
        output = model.forward_frame(frame, state)
        state = output.state
        fgr.append(output.fgr)
        pha.append(output.pha)
    return MattingOutput(torch.stack(fgr, 1), torch.stack(pha, 1), state)
