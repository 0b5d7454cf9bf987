"""A matting network from any PyTorch network that ``torch.export`` can trace."""

import copy
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import interpolate

from ptq4vm.errors import PTQ4VMError
from ptq4vm.models.base import MattingModel, frame_channels, never_in_place
from ptq4vm.models.devices import full_float32
from ptq4vm.models.registry import register_copies
from ptq4vm.models.tracing.export import FixedBatch, Untraceable, describe_error, trace_frame
from ptq4vm.models.tracing.frame_graph import FrameGraph
from ptq4vm.models.tracing.known_buffers import buffers_as_constants, find_known_buffers
from ptq4vm.models.tracing.lengths import LenCallers
from ptq4vm.models.tracing.network import ModuleNetwork
from ptq4vm.models.tracing.plain_layers import PlainWeights, add_layers, plain_copy, unwrapped
from ptq4vm.models.tracing.states import InitialState, find_states, initial_state, state_at
from ptq4vm.settings.frames import MaskUse
from ptq4vm.types import RecurrentState, in_image_format
from ptq4vm.utils.annotations import user_signature
from ptq4vm.video.frames import require_size

_MORE_SIZES = ((64, 32), (5, 3))
"""Pixels added to the example's height and width, to check the blocks at more sizes."""


def from_module(
    net: nn.Module,
    inputs: Tensor | tuple[int, int],
    states: Sequence[Tensor] | InitialState = (),
    outputs: Callable[[Any], Any] | None = None,
    name: str | None = None,
    max_layers: int = 5,
    own_size: bool = False,
    mask: MaskUse | None = None,
) -> ModuleNetwork:
    """Cut a network into blocks, and prove that they reproduce it.

    The frame function ``net(src, *states)`` is traced by ``torch.export``. It returns ``pha``, or
    a tuple ``(pha, *states)`` or ``(fgr, pha, *states)``, or a dictionary with ``pha`` and, if it
    has them, ``fgr`` and ``state``, a tuple. Without ``fgr`` the frame stands in for it. Each
    recurrent state, squeeze-and-excitation and residual unit is within one block, see
    :func:`ptq4vm.models.tracing.partition.cut`. The network is copied, and its name is registered,
    so that checkpoints of this name can be loaded wherever ``from_module`` was called before.

    Args:
        net: Network. Its copy is in float32, and weight norm, pruning and other parametrisations
            are part of the copy's weights.
        inputs: Example frame (1, 3, H, W), RGB in [0, 1], or its (H, W). Also the frame size at
            which layers are traced.
        states: Recurrent states before the first frame: zeros (1, C, h, w) for the example, where h
            and w are those of the frame divided and rounded up; or a function from a frame to them.
            Not needed for a network that makes them itself, as the class of RVM's authors.
        outputs: Function from what ``net`` returns to one of the forms above, e.g.
            ``lambda out: out["out"][:, 15:16].sigmoid()`` for one class of a segmentation network.
        name: Registry name; by default the name of the network's class.
        max_layers: Largest number of convolutions and linear layers in a block, except where fewer
            would divide one of the above.
        own_size: True for a network that works at one frame size, that of ``inputs``. Frames of any
            size are resized to it, and the mattes back to the frame. ``torch.export`` can trace
            many more networks so, since their sizes are plain numbers.
        mask: For a network that needs a mask of the people, (B, 1, H, W) in [0, 1], and is called
            as ``net(src, mask, *states)``. ``first``: the first frame has one, and zeros follow.
            ``each``: every frame has its own. Frames of the returned network have the mask as
            fourth channel.

    Raises:
        PTQ4VMError: An argument or what the network returns has another form; ``torch.export``
            can't trace it; the blocks don't reproduce it; or the name belongs to another kind of
            network.

    Example:
        >>> from torch import nn
        >>> from ptq4vm.models import from_module
        >>> net = nn.Sequential(nn.Conv2d(3, 8, 3, padding=1), nn.ReLU(), nn.Conv2d(8, 1, 1))
        >>> network = from_module(net, (64, 96), outputs=lambda x: x.sigmoid(), name="two_layers")
        >>> [block.name for block in network.blocks()]
        ['net', 'compose']
    """
    from ptq4vm.models.tracing.partition import cut  # networkx takes half a second

    if not isinstance(max_layers, int) or max_layers < 1:
        raise PTQ4VMError(f"Expected max_layers of at least 1, got {max_layers!r}. Raise it.")
    if mask not in (None, "first", "each"):
        raise PTQ4VMError(f"Expected mask to be first or each, got {mask!r}. Correct it.")
    _require_module(net)
    plain_net = plain_copy(net)
    weights = PlainWeights(net, plain_net)
    function = _FrameFunction(plain_net, outputs, takes_mask=mask is not None)
    src = _example(function, inputs)
    size = (src.shape[2], src.shape[3])
    if not callable(states) and not states and outputs is None:
        states = find_states(plain_net, function.inputs(src))
    initial = initial_state(states, src)
    if own_size:
        function.own_size = size
        initial = partial(state_at, size, initial)
    reference = copy.deepcopy(function)
    len_callers = LenCallers()
    with len_callers:
        with_fgr = _has_fgr(reference, src, initial(src))
    with len_callers.open_lengths():
        traced = _trace(function, src, initial, with_fgr)
    weights.known = function.known_buffers
    weights.moved = add_layers(traced)
    pieces = cut(traced, max_layers)
    for piece in pieces:
        _require_one_size([initial(src)[index] for index in piece.states])
    network = ModuleNetwork(
        name or type(unwrapped(net)).__name__, traced, initial, pieces, size, weights, mask
    )
    network.own_size = function.own_size
    fast_path = torch.backends.mha.get_fastpath_enabled()
    # The fast path of torch's attention rounds otherwise than its trace.
    torch.backends.mha.set_fastpath_enabled(False)
    try:
        more_sizes = _MORE_SIZES[:1] if own_size else _MORE_SIZES
        for added in ((0, 0), *more_sizes):
            _prove(network, reference, src, added)
    finally:
        torch.backends.mha.set_fastpath_enabled(fast_path)
    register_copies(network)
    return network


def _trace(
    function: _FrameFunction, src: Tensor, initial: InitialState, with_fgr: bool
) -> FrameGraph:
    """Trace a copy of the function. On failure, retry with known values of its buffers."""
    try:
        try:
            return _trace_batch(function, src, initial, with_fgr)
        except Untraceable:
            inputs = (*function.inputs(src), *initial(src))
            function.known_buffers = find_known_buffers(copy.deepcopy(function.net), inputs)
            if not function.known_buffers:
                raise
            return _trace_batch(function, src, initial, with_fgr)
    except Untraceable as error:
        advice = (
            "If the network works at a single frame size, pass own_size=True. Otherwise rewrite"
        )
        if function.own_size is not None:
            advice = "Rewrite"
        raise PTQ4VMError(
            f"torch.export can't trace the network. {error}. {advice} this line with tensor "
            "operations, or write the blocks yourself (docs/your-network.md, A class of your own)."
        ) from error.__cause__


def _trace_batch(
    function: _FrameFunction, src: Tensor, initial: InitialState, with_fgr: bool
) -> FrameGraph:
    """Trace a copy of the function with a dynamic batch size, or else with batch size 1."""

    def trace(frames: Tensor) -> FrameGraph:
        root = copy.deepcopy(function)
        never_in_place(root)
        return trace_frame(root, frames, tuple(initial(frames)), with_fgr)

    with suppress(FixedBatch, Untraceable):  # converted models often reshape to one frame
        return trace(src.repeat(2, 1, 1, 1))
    return trace(src)


class _FrameFunction(nn.Module):
    """Frame function with normalized outputs: pha, optional fgr, and the new states."""

    own_size: tuple[int, int] | None = None
    """Height and width to which frames are resized; None to keep their size."""

    def __init__(
        self, net: nn.Module, outputs: Callable[[Any], Any] | None, takes_mask: bool
    ) -> None:
        super().__init__()
        self.net = net
        self.takes_mask = takes_mask
        self.outputs = (outputs,)  # in a tuple, so that a module in it isn't a part of the network
        self.known_buffers: dict[str, np.ndarray] = {}

    def forward(self, src: Tensor, states: RecurrentState) -> tuple[Tensor, ...]:
        frame = src
        if self.own_size is not None:
            frame = interpolate(src, self.own_size, mode="bilinear")
        known = self.known_buffers
        with buffers_as_constants(self.net, known) if known else nullcontext():
            result = self.net(*self.inputs(frame), *states)
        results = self.arrange(result, states)
        count = len(results) - len(states)
        mattes = results[:count]
        new_states = results[count:]
        if self.own_size is not None:
            mattes = tuple(interpolate(matte, src.shape[2:], mode="bilinear") for matte in mattes)
        if self.takes_mask and count == 1:
            mattes = (*mattes, src[:, :3])  # the frame without the mask stands in for fgr
        return (*mattes, *new_states)

    def inputs(self, src: Tensor) -> tuple[Tensor, ...]:
        """Return the frame, and its mask if the network takes one."""
        return (src[:, :3], src[:, 3:]) if self.takes_mask else (src,)

    def arrange(self, result: Any, states: RecurrentState) -> tuple[Tensor, ...]:
        """Extract pha, optional fgr and the new states from the network's output."""
        if self.outputs[0] is not None:
            result = self.outputs[0](result)
        if isinstance(result, Mapping) and "pha" in result:
            mattes = [result[key] for key in ("fgr", "pha") if key in result]
            result = (*mattes, *result.get("state", ()))
        if isinstance(result, Tensor):
            result = (result,)
        count = len(result) - len(states) if isinstance(result, tuple | list) else 0
        if count not in (1, 2):
            got = type(result).__name__ if count == 0 else f"{len(result)} values"
            raise PTQ4VMError(
                f"Expected pha, (pha, *states), (fgr, pha, *states) or a dictionary with pha from "
                f"the network, which has {len(states)} states, got {got}. Give outputs, a function "
                "that returns one of these."
            )
        *fgr, pha = result[:count]
        return (pha, *fgr, *result[count:])


@torch.no_grad()
def _has_fgr(function: _FrameFunction, src: Tensor, states: RecurrentState) -> bool:
    """Check the network on the example, and return whether it predicts a foreground.

    Raises:
        PTQ4VMError: The network takes something else, ``outputs`` fails on what it returns, or
            results have other shapes.
    """
    inputs = function.inputs(src)
    frame_shape = tuple(inputs[0].shape)
    try:
        result = function.net(*inputs, *states)
    except Exception as error:  # whatever the network's own code raises
        mask_text = ", a mask" if function.takes_mask else ""
        states_text = f" and {len(states)} states" if states else ""
        raise PTQ4VMError(
            f"The network can't take RGB frames {frame_shape}{mask_text}{states_text}: "
            f"{_reason(function.net, inputs, states, error)}. Give states or mask, if it lacks "
            "them, or a module around it that makes the rest of the frame (docs/your-network.md, "
            "Other inputs)."
        ) from error
    try:
        arranged = function.arrange(result, states)
    except PTQ4VMError:
        raise
    except Exception as error:
        raise PTQ4VMError(
            f"The function outputs fails on what the network returns, a {type(result).__name__}: "
            f"{type(error).__name__}: {error}. Correct it."
        ) from error
    with_fgr = len(arranged) == len(states) + 2
    expected = {"pha": (1, 1, *src.shape[2:])}
    if with_fgr:
        expected["fgr"] = frame_shape
    for index, state in enumerate(states):
        expected[f"state {index}"] = tuple(state.shape)
    shapes = [tuple(x.shape) if isinstance(x, Tensor) else type(x).__name__ for x in arranged]
    for name, shape in zip(expected, shapes, strict=True):
        if shape != expected[name]:
            raise PTQ4VMError(
                f"Expected {name} among results of shapes {[*expected.values()]}, got {shapes}. "
                "Give outputs, a function that returns them so."
            )
    return with_fgr or function.takes_mask


def _reason(
    net: nn.Module, inputs: tuple[Tensor, ...], states: RecurrentState, error: Exception
) -> str:
    """Describe in a few words what a network takes instead of a frame and its states."""
    signature = user_signature(net.forward)
    try:
        signature.bind(*inputs, *states)
    except TypeError:
        return f"it is called as forward{signature}"
    with suppress(Exception):
        net(inputs[0][:, :1], *inputs[1:], *states)
        return "it takes grey frames, of one channel"
    return describe_error(error)


def _require_module(net: nn.Module) -> None:
    if not isinstance(net, nn.Module) or isinstance(net, MattingModel):
        raise PTQ4VMError(
            f"from_module takes an nn.Module, not a {type(net).__name__}. "
            "A MattingModel has its blocks already."
        )
    if any(isinstance(module, torch.jit.ScriptModule) for module in net.modules()):
        raise PTQ4VMError(
            "The network is a TorchScript program, whose layers can't be replaced. Build "
            "the network from its class and load the weights: "
            "`net.load_state_dict(script.state_dict())`."
        )


def _example(net: _FrameFunction, inputs: Tensor | tuple[int, int]) -> Tensor:
    """Return a random frame, with its mask if the network takes one."""
    if isinstance(inputs, Tensor):
        size = tuple(inputs.shape)
        if len(size) != 4 or size[:2] != (1, 3) or not inputs.is_floating_point():
            raise PTQ4VMError(
                f"Expected a float example frame (1, 3, H, W), got {size} of {inputs.dtype}."
            )
        inputs = size[2:]
    if len(inputs) != 2 or not all(isinstance(side, int) and side > 0 for side in inputs):
        raise PTQ4VMError(f"Expected an example frame or its height and width, got {inputs!r}.")
    require_size(*inputs)
    # Random, so that no two values are equal by chance.
    generator = torch.Generator().manual_seed(0)
    src = torch.rand(1, 4 if net.takes_mask else 3, *inputs, generator=generator)
    return src.to(next(net.parameters(), torch.empty(0)))


def _require_one_size(states: Sequence[Tensor]) -> None:
    """Check that inseparable states have the same size, so that they can be merged."""
    if len({state.shape[2:] for state in states}) > 1:
        shapes = ", ".join(str(tuple(state.shape)) for state in states)
        raise PTQ4VMError(
            f"States that depend on each other within a frame need one size, but have "
            f"{shapes}. Give them one size, or write the blocks yourself (docs/your-network.md, A "
            "class of your own)."
        )


@full_float32()
@torch.no_grad()
def _prove(
    network: ModuleNetwork, reference: nn.Module, src: Tensor, added: tuple[int, int]
) -> None:
    """Compare blocks and network over three frames, or one if there is no state.

    Args:
        network: Blocks.
        reference: Frame function of the network that they were cut from.
        src: Example frame.
        added: Pixels by which the frames are higher and wider than the example.
    """
    height = src.shape[2] + added[0]
    width = src.shape[3] + added[1]
    generator = torch.Generator().manual_seed(height)
    is_by_frame = isinstance(network.traced.frame_shape[0], int)
    batch = 1 if any(added) or is_by_frame else 2
    count = 3 if network._initial(src) else 1
    channels = frame_channels(network)
    frames = torch.rand(count, batch, channels, height, width, generator=generator).to(src)
    if network.refusal(frames[0]) is not None:
        return  # and it will be refused
    expected_states = network._initial(frames[0])
    states = network.initial_state(frames[0])
    for frame in frames:
        frame = in_image_format(frame)
        try:
            pha, *others = reference(frame, expected_states)
        except Exception:
            if any(added):
                return  # the network itself doesn't take this size
            raise
        fgr = others.pop(0) if len(others) > len(expected_states) else frame
        expected_states = tuple(others)
        values, states = network.forward_values(frame, states)
        new_states = network.apart(states, expected_states)
        comparisons = [("fgr", fgr, values["fgr"]), ("pha", pha, values["pha"])]
        for index, (state, new_state) in enumerate(zip(expected_states, new_states, strict=True)):
            comparisons.append((f"state {index}", state, new_state))
        for name, expected, result in comparisons:
            # Where a pooled map has one pixel, its layout in memory may differ, and so rounding.
            rounding = 1e-5 * max(1, float(expected.abs().max()))
            if not torch.allclose(expected, result, rtol=0, atol=rounding):
                raise PTQ4VMError(
                    f"The blocks of {network.name} don't reproduce it: its {name} differs at "
                    f"{height} x {width}. Take out what is random, or write the blocks yourself "
                    "(docs/your-network.md, A class of your own)."
                )
