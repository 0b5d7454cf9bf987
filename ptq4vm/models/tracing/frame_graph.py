"""Graph of a network's frame function, with its layers as modules."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, fx, nn

LAYERS = (nn.Conv2d, nn.Linear)
"""Layers that quantization replaces."""
ACTIVATIONS = (
    nn.ReLU, nn.ReLU6, nn.LeakyReLU, nn.Hardswish, nn.Hardsigmoid, nn.Sigmoid, nn.Tanh, nn.SiLU,
    nn.GELU,
)  # fmt: skip


@dataclass(frozen=True)
class FrameGraph:
    """Frame function as a graph without in-place operations.

    Placeholders are ``src`` and the states. The output is (pha, fgr or None, states).
    """

    graph: fx.Graph
    """Names of modules and tensors in it are relative to ``root``."""
    root: nn.Module
    guards: Callable[..., Any] | None
    """Function of src and the states that raises if the trace is invalid for their sizes."""

    @property
    def placeholders(self) -> tuple[fx.Node, ...]:
        """The frame and the states."""
        return tuple(self.graph.find_nodes(op="placeholder"))

    @property
    def results(self) -> tuple[fx.Node, fx.Node | None, tuple[fx.Node, ...]]:
        """Pha, fgr and the new states."""
        return self.graph.output_node().args[0]  # type: ignore[return-value]

    @property
    def frame_shape(self) -> tuple[Any, ...]:
        """Shape of the frame, with symbols for dynamic sizes."""
        sides = self.placeholders[0].meta["val"].shape
        return tuple(as_number(side) for side in sides)

    def called(self, node: fx.Node) -> nn.Module | None:
        """Return the module that a node calls, None if it is no such call."""
        return self.root.get_submodule(str(node.target)) if node.op == "call_module" else None

    def __deepcopy__(self, memo: dict[int, Any]) -> FrameGraph:
        return self  # never changed


def as_number(side: Any) -> Any:
    """Return a side of a traced tensor as a number if the trace has made it constant."""
    if isinstance(side, int):
        return side
    number = side.node.maybe_as_int()
    return side if number is None else number


def is_tensor(node: fx.Node) -> bool:
    """Return whether a node computes one tensor."""
    return isinstance(node.meta.get("val"), Tensor)


def is_in_place(node: fx.Node) -> bool:
    """Return whether an operation writes to one of its arguments."""
    return isinstance(node.target, torch._ops.OpOverload) and node.target._schema.is_mutable


def is_view(node: fx.Node) -> bool:
    """Return whether the result of an operation shares memory with its argument."""
    return isinstance(node.target, torch._ops.OpOverload) and node.target.is_view


def operator_name(node: fx.Node) -> str:
    """Return the name of an operator without its namespace and overload, e.g. ``add_``."""
    return node.target._schema.name.split("::")[1]  # type: ignore[union-attr]


def call_instead(node: fx.Node, path: str, argument: Any) -> None:
    """Replace an operation with a module call."""
    with node.graph.inserting_after(node):
        call = node.graph.call_module(path, (argument,))
    node.replace_all_uses_with(call, propagate_meta=True)
    node.graph.erase_node(node)


def first_names(root: nn.Module) -> dict[str, str]:
    """Map each name of a module to the first name under which it is registered."""
    names: dict[nn.Module, str] = {}
    return {
        name: names.setdefault(module, name)
        for name, module in root.named_modules(remove_duplicate=False)
    }
