"""Network whose blocks are pieces of a traced graph."""

import operator
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import count
from multiprocessing.reduction import ForkingPickler
from typing import TYPE_CHECKING, NoReturn, Self

import torch
from torch import Tensor, fx, nn

from ptq4vm.errors import PTQ4VMError
from ptq4vm.models.base import Block, MattingModel, frame_channels
from ptq4vm.models.tracing.frame_graph import FrameGraph
from ptq4vm.settings.frames import MaskUse
from ptq4vm.types import RecurrentState

if TYPE_CHECKING:
    from ptq4vm.models.tracing.partition import Piece


class ModuleNetwork(MattingModel):
    """Network that :func:`from_module` has cut into blocks.

    It works at the frame's own size. Layers keep their names, with the prefix ``net.``.

    Args:
        name: Registry name.
        traced: Graph of the frame function.
        initial: Function from a frame to the states before the first frame.
        pieces: Pieces of the graph.
        example_size: Height and width of the example.
        weights: Function from tensors of the module as it was given to those of this network.
        mask: As for :func:`from_module`.
    """

    fixed_ratio = 1.0

    def __init__(
        self,
        name: str,
        traced: FrameGraph,
        initial: Callable[[Tensor], RecurrentState],
        pieces: tuple[Piece, ...],
        example_size: tuple[int, int],
        weights: Callable[[dict[str, Tensor]], dict[str, Tensor]] = dict,
        mask: MaskUse | None = None,
    ) -> None:
        super().__init__()
        self.name = name
        self.example_size = example_size
        self.mask = mask
        self.traced = traced
        self._initial = initial
        self._weights = weights
        self._unused = _drop_unused(traced)
        self.net: nn.Module = traced.root.get_submodule("net")
        self.activations = traced.root.get_submodule("activations")
        for key, value in traced.root.named_buffers(recurse=False):
            self.register_buffer(key, value, persistent=False)
        self._groups = tuple(piece.states for piece in pieces if piece.states)
        self._blocks = _make_blocks(traced, pieces)
        self._accepted = {example_size}
        if any(isinstance(side, int) for side in traced.frame_shape[2:]):
            self.fixed_size = example_size
        self.eval().requires_grad_(False)

    def train(self, mode: bool = True) -> Self:
        """Set the mode without the user's ``train``, which may need layers that are gone."""
        for module in self.modules():
            module.training = mode
        return self

    def blocks(self) -> tuple[Block, ...]:
        """Return the blocks."""
        return tuple(replace(block, forward=partial(block.forward, self)) for block in self._blocks)

    def initial_state(self, src: Tensor) -> RecurrentState:
        """Return the zero state. States that must share a block are merged into one."""
        self._require_size(src)
        states = self._initial(src)
        return tuple(torch.cat([states[index] for index in group], 1) for group in self._groups)

    def apart(self, states: RecurrentState, like: RecurrentState) -> RecurrentState:
        """Split the block states into the original module's states, shaped like ``like``."""
        split_states: dict[int, Tensor] = {}
        for group, state in zip(self._groups, states, strict=True):
            widths = [like[index].shape[1] for index in group]
            for index, part in zip(group, state.split(widths, dim=1), strict=True):
                split_states[index] = part
        return tuple(split_states[index] for index in range(len(like)))

    def rename_weights(self, state: dict[str, Tensor]) -> dict[str, Tensor]:
        """Accept the original module's names, including tensors that the graph doesn't use."""
        renamed = self._weights(state)
        return {key: value for key, value in renamed.items() if key not in self._unused}

    def forward_values(
        self, src: Tensor, state: RecurrentState
    ) -> tuple[dict[str, Tensor], RecurrentState]:
        """Run the blocks over one frame.

        Raises:
            PTQ4VMError: The trace isn't valid for this frame size, or the frame lacks its mask.
        """
        # In a trace, sizes are tensors, and were checked before.
        if not torch.jit.is_tracing() and src.shape[1] != frame_channels(self):
            raise PTQ4VMError(
                f"Expected frames of {frame_channels(self)} channels for {self.name}, got "
                f"{src.shape[1]}. A model made with mask={self.mask!r} takes "
                f"{'RGB' if self.mask is None else 'RGB and a mask as fourth channel'}."
            )
        self._require_size(src)
        return super().forward_values(src, state)

    def _require_size(self, src: Tensor) -> None:
        if torch.jit.is_tracing():
            return  # sizes are tensors there, and were checked before
        size = (src.shape[2], src.shape[3])
        if size not in self._accepted and (reason := self.refusal(src)):
            raise PTQ4VMError(
                f"The trace of {self.name}, made at {self.example_size[0]} x "
                f"{self.example_size[1]}, doesn't hold for frames of {size[0]} x {size[1]}: "
                f"{reason}. Give from_module an example of this size."
            )
        self._accepted.add(size)

    def refusal(self, src: Tensor) -> str | None:
        """Return why the trace is invalid for this frame size; None if it is valid."""
        if tuple(src.shape[2:]) == self.example_size:
            return None
        if self.fixed_size is not None:
            return "its operations contain the frame's size as a constant"
        if self.traced.guards is not None:
            meta = src.to("meta")
            try:
                self.traced.guards(meta, *self._initial(meta))
            except AssertionError as error:
                return str(error)
        return None


def _refuse_sending(network: ModuleNetwork) -> NoReturn:
    raise PTQ4VMError(
        f"{network.name} was traced by from_module, so it can't be sent to another process, as "
        "ddp_spawn does. Use --trainer.strategy ddp, or call from_module in each process."
    )


# Overriding __reduce__ would also affect deepcopy.
ForkingPickler.register(ModuleNetwork, _refuse_sending)


def _drop_unused(traced: FrameGraph) -> set[str]:
    """Delete the modules that the graph doesn't use; return the names of their tensors."""
    names_before = set(traced.root.state_dict())
    used_paths = [
        f"{node.target}." for node in traced.graph.nodes if node.op in ("call_module", "get_attr")
    ]
    for name, _ in reversed(list(traced.root.named_modules())):
        is_used = any(path.startswith(f"{name}.") for path in used_paths)
        if not is_used and name not in ("", "net", "activations"):
            owner, _, key = name.rpartition(".")
            delattr(traced.root.get_submodule(owner), key)
    return names_before - set(traced.root.state_dict())


def _make_blocks(traced: FrameGraph, pieces: Sequence[Piece]) -> tuple[Block, ...]:
    """Return the blocks of the pieces; their functions take the network first."""
    src = traced.placeholders[0]
    pha, fgr, _ = traced.results
    names = {src: "src", pha: "pha"}
    if fgr not in (None, src):
        names[fgr] = "fgr"  # type: ignore[index]
    if _is_clamp(pha):
        names[pha.args[0]] = "pha_unclamped"  # type: ignore[index]
    blocks = []
    state_indices = count()
    for piece, title in zip(pieces, _titles(pieces), strict=True):
        named_nodes = [node for node in piece.nodes if node in names]
        outputs = list(dict.fromkeys([*piece.outputs, *named_nodes]))
        output_names = [names.get(node, node.name) for node in outputs]
        inputs = list(piece.inputs or [src])
        if piece is pieces[-1] and "fgr" not in names.values():  # the frame stands in for it
            outputs.append(src)
            output_names.append("fgr")
            if src not in inputs:
                inputs.insert(0, src)
        block = Block(
            name=title,
            inputs=tuple(names.get(node, node.name) for node in inputs),
            outputs=tuple(output_names),
            forward=_function(traced, piece, inputs, outputs),
            modules=piece.layers,
            state=next(state_indices) if piece.states else None,
        )
        blocks.append(block)
    return tuple(blocks)


def _function(
    traced: FrameGraph, piece: Piece, inputs: list[fx.Node], outputs: list[fx.Node]
) -> Callable[..., tuple[Tensor, ...]]:
    """Return a function of the network, the inputs and the state, if there is one.

    Tokens (B, N, C) are maps (B, C, N, 1) between blocks.
    """
    states = traced.placeholders[1:]
    new_states = traced.results[2]
    graph = fx.Graph()
    copies = {node: graph.placeholder(node.name) for node in inputs}
    for node in inputs:
        if _is_tokens(node):
            copies[node] = graph.call_function(_to_tokens, (copies[node],))
    if piece.states:
        widths = [int(states[index].meta["val"].shape[1]) for index in piece.states]
        state = graph.placeholder("recurrent_state")
        split_states = graph.call_function(torch.split, (state, widths, 1))
        for position, index in enumerate(piece.states):
            copies[states[index]] = graph.call_function(operator.getitem, (split_states, position))

    def copied(node: fx.Node) -> fx.Node:
        if node not in copies:
            copies[node] = graph.node_copy(node, copied)
        return copies[node]

    for node in piece.nodes:
        copied(node)
    results = []
    for node in outputs:
        result = copied(node)
        if _is_tokens(node):
            result = graph.call_function(_to_map, (result,))
        results.append(result)
    if piece.states:
        piece_states = [copied(new_states[index]) for index in piece.states]
        if len(piece_states) == 1:
            results.append(piece_states[0])
        else:
            results.append(graph.call_function(torch.cat, (piece_states, 1)))
    graph.output(tuple(results))
    # Only its code: modules are looked up in the network that is given.
    function = type(fx.GraphModule(traced.root, graph)).forward
    return _by_frame(function) if isinstance(traced.frame_shape[0], int) else function


def _by_frame(function: Callable[..., tuple[Tensor, ...]]) -> Callable[..., tuple[Tensor, ...]]:
    """Return a function that calls another one for each frame of a batch."""

    def run(network: nn.Module, *inputs: Tensor) -> tuple[Tensor, ...]:
        if len(inputs[0]) == 1:
            return function(network, *inputs)
        frames = zip(*(batch.split(1) for batch in inputs), strict=True)
        results = [function(network, *frame) for frame in frames]
        return tuple(torch.cat(parts) for parts in zip(*results, strict=True))

    return run


def _is_tokens(node: fx.Node) -> bool:
    return node.meta["val"].dim() == 3


def _to_tokens(x: Tensor) -> Tensor:
    return x.squeeze(3).transpose(1, 2)


def _to_map(tokens: Tensor) -> Tensor:
    return tokens.transpose(1, 2).unsqueeze(3)  # without moving them


def _is_clamp(node: fx.Node) -> bool:
    bounds = (torch.ops.aten.clamp.default, torch.ops.aten.hardtanh.default)
    return node.target in bounds and tuple(node.args[1:]) in ((0, 1), (0.0, 1.0))


def _titles(pieces: Sequence[Piece]) -> list[str]:
    """Name each block after its module, or after its first and last layer."""
    titles: list[str] = []
    for piece in pieces:
        if piece.layers:
            title = _common_module(piece.layers)
            other_layers = [
                layer for other in pieces if other is not piece for layer in other.layers
            ]
            if not title or any(f"{layer}.".startswith(f"{title}.") for layer in other_layers):
                title = f"{piece.layers[0]}-{piece.layers[-1]}"
        else:
            title = "compose" if titles else "prepare"
        if title in titles:
            title = f"{title} ({len(titles)})"
        titles.append(title)
    return titles


def _common_module(layers: Sequence[str]) -> str:
    """Return the name of the innermost module that has all layers, empty for the network."""
    common = layers[0].split(".")
    for layer in layers[1:]:
        parts = layer.split(".")
        while common != parts[: len(common)]:
            common.pop()
    return ".".join(common)
