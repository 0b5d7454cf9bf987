"""Tracing of a network's frame function by ``torch.export``."""

import io
import logging
import sys
import traceback
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr
from itertools import dropwhile
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, fx, nn
from torch._subclasses import fake_tensor
from torch.export import ExportedProgram

from ptq4vm.errors import PTQ4VMError
from ptq4vm.models.devices import full_float32
from ptq4vm.models.tracing.frame_graph import FrameGraph, as_number
from ptq4vm.models.tracing.graph_passes import call_modules, finish_constants, remove_in_place

_LIBRARIES = (str(Path(torch.__file__).parent), str(Path(__file__).parents[2]))
"""Folders of torch and ptq4vm, to tell their lines from the network's in a traceback."""
KNOWN_VALUES = 64
"""Maximum number of elements of a constant that the network's code may depend on."""


class FixedBatch(Exception):
    """The frame function depends on the batch size, for example by looping over the batch."""


class Untraceable(PTQ4VMError):
    """``torch.export`` fails on the frame function."""


@full_float32()
def trace_frame(
    root: nn.Module, src: Tensor, states: tuple[Tensor, ...], with_fgr: bool
) -> FrameGraph:
    """Trace ``root(src, states)``, which returns pha, fgr if ``with_fgr``, and the new states.

    Calls of ``torch.nn`` modules without children remain module calls. Each use of an activation
    gets a separate module, ``root.activations.<use>``. Constants that the frame function creates
    become buffers of ``root``.

    Args:
        root: Module whose submodules are called; ``activations`` and buffers are added to it.
        src: Example frames, (B, 3, H, W). With B = 1, the graph is for one frame at a time.
        states: Recurrent states for them, (B, C, h, w) each.
        with_fgr: True if a foreground is returned after pha.

    Raises:
        FixedBatch: The frame function depends on the number of frames.
        Untraceable: ``torch.export`` can't trace it.
    """
    program = _export(root, src, states)
    frames = next(node for node in program.graph.nodes if node.name == "src")
    if len(src) > 1 and isinstance(as_number(frames.meta["val"].shape[0]), int):
        raise FixedBatch
    guards = None
    for functional in (False, True):
        if functional:
            # It doubles the time, and turns reshapes into views, which not all strides allow.
            program = program.run_decompositions({})
        module: Any = program.module()
        guards = guards or getattr(module, "_guards_fn", None)
        _inline_contexts(module)
        # A graph without a module, since its names refer to root.
        graph = fx.Graph()
        graph.output(graph.graph_copy(module.graph, {}))
        finish_constants(graph, module, root)
        if remove_in_place(graph):
            break
    call_modules(graph, module, root)
    output = graph.output_node()
    pha, *others = torch.utils._pytree.tree_leaves(output.args[0])
    fgr = others.pop(0) if with_fgr else None
    output.args = ((pha, fgr, tuple(others)),)
    traced = FrameGraph(graph, root, guards)
    return traced


def _export(root: nn.Module, src: Tensor, states: tuple[Tensor, ...]) -> ExportedProgram:
    """Trace the frame function with dynamic batch and frame sizes."""
    sides = {dim: torch.export.Dim.AUTO for dim in (0, 2, 3) if dim or len(src) > 1}
    printed = io.StringIO()
    try:
        # If it fails, torch.export prints the whole graph, which hides the error.
        with (
            torch.no_grad(),
            _known_constants(),
            # It logs sizes that it can't describe, which are checked all the same.
            errors_only("torch.fx.experimental.symbolic_shapes"),
            redirect_stderr(printed),
            warnings.catch_warnings(),
        ):
            # What a module caches, such as a table of positions, is computed in the graph.
            warnings.filterwarnings("ignore", "The tensor attribute", UserWarning)
            program = torch.export.export(
                root, (src, states), dynamic_shapes=(sides, (sides,) * len(states)), strict=False
            )
    # The network's own code may raise anything under the trace.
    except Exception as error:
        raise Untraceable(describe_error(error)) from error
    sys.stderr.write(printed.getvalue())
    return program


def describe_error(error: Exception) -> str:
    """Return an error's type and first line, and the line of the network that raised it."""
    first_line = str(error).strip().partition("\n")[0]
    description = f"{type(error).__name__}: {first_line}".rstrip(".: ")
    lines = traceback.extract_tb(error.__traceback__)
    networks_lines = [line for line in lines if not line.filename.startswith(_LIBRARIES)]
    if not networks_lines:
        return description
    line = networks_lines[-1]
    return f"{description}. It was raised at {line.filename}, line {line.lineno}: {line.line}"


@contextmanager
def _known_constants() -> Iterator[None]:
    """Let the trace know the values of small constants, on which Python code may depend.

    torchvision's ``normalize`` checks whether a standard deviation is 0. By default, PyTorch knows
    only constants of one value.
    """
    limit = fake_tensor.CONSTANT_NUMEL_LIMIT
    fake_tensor.CONSTANT_NUMEL_LIMIT = KNOWN_VALUES
    try:
        yield
    finally:
        fake_tensor.CONSTANT_NUMEL_LIMIT = limit


@contextmanager
def errors_only(logger_name: str) -> Iterator[None]:
    """Let a logger report nothing but errors for the duration of a context."""
    logger = logging.getLogger(logger_name)
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)


def _inline_contexts(module: fx.GraphModule) -> None:
    """Inline the submodules that torch.export creates for context managers.

    Contexts that switch autocast off or gradients on or off change nothing in a network in float32
    whose results have no gradients.
    """
    for node in [node for node in module.graph.nodes if "wrap_with_" in str(node.target)]:
        if node.target is torch.ops.higher_order.wrap_with_autocast and node.args[2]:
            raise PTQ4VMError(
                f"The frame function uses torch.autocast with {node.args[1]}, but must compute in "
                "float32. Remove it, or pass enabled=False."
            )
        # The context's settings are followed by the module with its operations, and its inputs.
        context, *arguments = dropwhile(lambda value: not isinstance(value, fx.Node), node.args)
        inner: Any = module.get_submodule(context.target)
        _inline_contexts(inner)
        inputs = dict(zip(inner.graph.find_nodes(op="placeholder"), arguments, strict=True))
        with module.graph.inserting_before(node):
            results: Any = module.graph.graph_copy(inner.graph, inputs)
        for getitem in list(node.users):
            getitem.replace_all_uses_with(results[getitem.args[1]])
