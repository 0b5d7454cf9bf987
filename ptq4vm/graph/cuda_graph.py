"""The forward and the backward pass of a function as CUDA graphs, for inputs of one shape."""

import gc
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from itertools import compress
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_flatten, tree_leaves, tree_map_only, tree_unflatten

from ptq4vm.errors import PTQ4VMError

_CAPTURING = threading.Lock()
"""A process can capture only one graph at a time."""
_TOLERANCE = 1e-3
"""Relative difference that counts as rounding. A GPU sums gradients in any order."""


class SharedMemory:
    """The memory for activations that the graphs of a function share."""

    def __init__(self) -> None:
        self.pool: Any = None
        self.replays = 0
        """Number of forward passes so far. Each overwrites the activations of the last one."""
        self.reader: weakref.ref[Any] | None = None
        """Autograd's node of the last forward pass, until its backward pass has run."""

    @property
    def is_in_use(self) -> bool:
        """Whether a backward pass may still read the activations."""
        return self.reader is not None and self.reader() is not None


class CapturedPasses:
    """Runs a function plainly, and then captures it and its backward pass.

    Args:
        function: takes and returns tensors, in any tuples, lists and dictionaries.
        inputs: its arguments.
        modules: the modules that it runs, with all their children.
        memory: the memory of the function's other graphs.

    Raises:
        Exception: the function does something that CUDA can't capture.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        inputs: tuple[Any, ...],
        modules: Sequence[nn.Module],
        memory: SharedMemory,
    ) -> None:
        self.memory, self._function = memory, function
        self._arguments = tree_map_only(Tensor, Tensor.clone, inputs)
        self._inputs = [leaf for leaf in tree_leaves(self._arguments) if isinstance(leaf, Tensor)]
        self._learners = _learners(modules)
        # A capture can't load kernels, let cuDNN choose among them, or make a thread's handles.
        self._expected: list[Tensor] | None = self._results(self._call_plainly)
        with _aliased(modules) as aliases, _capture(memory) as self.forward:
            outputs, self._structure = tree_flatten(function(*self._arguments))
        self.outputs = [output.detach() for output in outputs]
        self.is_learned = [output.requires_grad for output in outputs]
        self.parameters: list[nn.Parameter] = []
        if learned := list(compress(outputs, self.is_learned)):
            self._capture_backward(learned, aliases)

    def _capture_backward(self, outputs: list[Tensor], aliases: dict[nn.Parameter, Tensor]) -> None:
        leaves = [_find_leaves(output) for output in outputs]
        used = set().union(*leaves)
        if used - set(aliases.values()):
            raise PTQ4VMError("A tensor that learns is no parameter of the modules.")
        self.parameters = [parameter for parameter, alias in aliases.items() if alias in used]
        sources = [aliases[parameter] for parameter in self.parameters]
        self.depends = [[source in of_output for source in sources] for of_output in leaves]
        """For each learned output, whether it depends on each parameter."""
        self.output_gradients = [torch.zeros_like(output) for output in outputs]
        with _capture(self.memory) as self.backward:
            # The activations are retained, since a loss may take several backward passes.
            gradients = torch.autograd.grad(
                outputs, sources, self.output_gradients, retain_graph=True, allow_unused=True
            )
            self.has_gradient = [gradient is not None for gradient in gradients]
            # With other strides than its parameter's, autograd would copy one in each step.
            self.gradients = [
                torch.empty_like(parameter).copy_(gradient)
                for parameter, gradient in zip(self.parameters, gradients, strict=True)
                if gradient is not None
            ]

    def __call__(self, inputs: list[Tensor]) -> Any:
        """Return the function's result for the tensors among its arguments."""
        torch._foreach_copy_(self._inputs, inputs)
        return self._replay()

    def matches_plain_call(self, inputs: list[Tensor]) -> bool:
        """Compare outputs and gradients, with the same random numbers. This waits for the GPU."""
        torch._foreach_copy_(self._inputs, inputs)
        expected, self._expected = self._expected or self._results(self._call_plainly), None
        return _are_close(self._results(self._replay), expected)

    def _call_plainly(self) -> Any:
        return self._function(*self._arguments)

    def _replay(self) -> Any:
        self.memory.replays += 1
        return tree_unflatten(_Replay.apply(self, *self.parameters), self._structure)

    def _results(self, call: Callable[[], Any]) -> list[Tensor]:
        """Return the outputs of a call and the gradients of all of them; draw no random number."""
        with torch.random.fork_rng([self._inputs[0].device], device_type="cuda"):
            outputs = tree_leaves(call())
            gradients: Sequence[Tensor | None] = ()
            if learned := [output for output in outputs if output.requires_grad]:
                weights = [output.detach() for output in learned]
                gradients = torch.autograd.grad(learned, self._learners, weights, allow_unused=True)
        return [result.detach() for result in (*outputs, *gradients) if result is not None]


class _Replay(torch.autograd.Function):
    # Outputs and gradients are copied, since the next replay overwrites them. Otherwise `.grad`
    # would be the graph's own memory, and accumulated gradients would silently be wrong.

    @staticmethod
    def forward(ctx: Any, passes: CapturedPasses, *parameters: Tensor) -> tuple[Tensor, ...]:
        passes.forward.replay()
        ctx.set_materialize_grads(False)
        ctx.passes, ctx.replays = passes, passes.memory.replays
        passes.memory.reader = weakref.ref(ctx) if parameters else None
        outputs = tuple(output.clone() for output in passes.outputs)
        pairs = zip(outputs, passes.is_learned, strict=True)
        ctx.mark_non_differentiable(*(output for output, is_learned in pairs if not is_learned))
        return outputs

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        passes = ctx.passes
        if ctx.replays != passes.memory.replays or torch.is_grad_enabled():
            raise PTQ4VMError(
                "A CUDA graph has no second derivative, and no second backward pass after the "
                "network has run again. Set the phase's replay to false."
            )
        passes.memory.reader = None
        learned = list(compress(gradients, passes.is_learned))
        for stored, gradient in zip(passes.output_gradients, learned, strict=True):
            if gradient is None:  # no loss reads this output
                stored.zero_()
            else:
                stored.copy_(gradient)
        passes.backward.replay()
        copies = iter(torch._foreach_mul(passes.gradients, 1))
        results = [next(copies) if has_gradient else None for has_gradient in passes.has_gradient]
        # An optimizer skips a parameter without a gradient, but not one with a gradient of zero.
        read = compress(passes.depends, (gradient is not None for gradient in learned))
        is_reached = map(any, zip(*read, strict=True))
        return None, *(x if next(is_reached, False) else None for x in results)


def _are_close(results: list[Tensor], expected: list[Tensor]) -> bool:
    if [x.shape for x in results] != [x.shape for x in expected]:
        return False
    results, expected = [x.float() for x in results], [x.float() for x in expected]
    errors = torch.stack(torch._foreach_norm(torch._foreach_sub(results, expected)))
    norms = torch.stack(torch._foreach_norm(expected))
    # The gradient of a scale is one sum, which may cancel to less than its rounding error.
    return bool((errors <= _TOLERANCE * (norms + norms.median())).all())


def _learners(modules: Sequence[nn.Module]) -> list[nn.Parameter]:
    parameters = (x for module in modules for x in module.parameters(recurse=False))
    return [parameter for parameter in dict.fromkeys(parameters) if parameter.requires_grad]


def _find_leaves(output: Tensor) -> set[Tensor]:
    """Return the tensors to which the gradient of an output flows."""
    waiting, seen = [torch.autograd.graph.get_gradient_edge(output).node], set()
    while waiting:
        node = waiting.pop()
        if node not in seen:
            seen.add(node)
            waiting += [earlier for earlier, _ in node.next_functions if earlier is not None]
    return {node.variable for node in seen if hasattr(node, "variable")}


@contextmanager
def _aliased(modules: Sequence[nn.Module]) -> Iterator[dict[nn.Parameter, Tensor]]:
    """Replace the parameters that learn by new leaves with the same memory; yield these.

    Autograd ties a parameter to the stream of its first use. A backward pass that is captured must
    not touch that stream.
    """
    aliases: dict[nn.Parameter, Tensor] = {}
    originals = [dict(module._parameters) for module in modules]
    for module in modules if torch.is_grad_enabled() else ():
        for name, parameter in module._parameters.items():
            if parameter is not None and parameter.requires_grad:
                alias = aliases.setdefault(parameter, nn.Parameter(parameter.detach()))
                module._parameters[name] = alias  # type: ignore[assignment]
    try:
        yield aliases
    finally:
        for module, parameters in zip(modules, originals, strict=True):
            module._parameters.update(parameters)


@contextmanager
def _capture(memory: SharedMemory) -> Iterator[torch.cuda.CUDAGraph]:
    graph = torch.cuda.CUDAGraph()
    stream = _capture_stream(torch.cuda.current_device())
    # After a failed capture, `torch.cuda.graph` doesn't return to the earlier stream.
    with _CAPTURING, torch.cuda.stream(torch.cuda.current_stream()):
        collects = gc.isenabled()
        gc.disable()  # freeing an earlier graph would end the capture
        try:
            # Other threads may call CUDA meanwhile: they pin batches, watch NCCL or matte clips.
            with torch.cuda.graph(graph, memory.pool, stream, "thread_local"):
                yield graph
        finally:
            if collects:
                gc.enable()
    memory.pool = graph.pool()


@cache
def _capture_stream(device: int) -> torch.cuda.Stream:
    """Return one stream for all captures on a GPU: only its graphs reuse each other's memory."""
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
