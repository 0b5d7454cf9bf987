"""Replays a function of tensors as a CUDA graph, so that a GPU doesn't wait for Python.

A step of RVM has thousands of small kernels, and launching them takes ten times as long as running
them. A graph launches all of them at once.
"""

import gc
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from itertools import compress
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable
from torch.utils._pytree import tree_flatten, tree_unflatten

from ptq4vm.errors import PTQ4VMError

_MOST_GRAPHS = 4
"""Number of input shapes that get a graph. Each keeps its inputs and outputs in memory."""
_CAPTURING = threading.Lock()
"""A process can capture only one graph at a time."""


class Replayed:
    """Calls a function, and on CUDA replays its kernels, and those of its backward pass.

    A thread's first call with inputs of a shape is plain, its second one is captured, and Python
    runs in no later one. Results are ordinary tensors, so losses, gradient accumulation and
    optimizers work as always. The call is plain on other devices, and while a module has a hook.

    Args:
        function: takes and returns tensors, in any tuples, lists and dictionaries. It must run the
            same operations in each call, change nothing, and neither read nor send values.
        modules: the modules that the function runs. Their parameters get its gradients.
        enabled: False to always call the function plainly.
    """

    def __init__(
        self, function: Callable[..., Any], modules: Iterable[nn.Module] = (), enabled: bool = True
    ) -> None:
        self._function, self._enabled = function, enabled
        self._roots = nn.ModuleList(modules)
        self._modules = list(self._roots.modules())
        self._graphs: dict[object, _Graph | None] = {}
        self._called: set[tuple[object, threading.Thread]] = set()
        self._contents: list[object] = []
        self._memory = _Memory()

    def __call__(self, *inputs: Any) -> Any:
        """Return the function's result. Gradients don't flow to the inputs."""
        leaves, structure = tree_flatten(inputs)
        tensors = [leaf for leaf in leaves if isinstance(leaf, Tensor)]
        is_plain = not tensors or any(not x.is_cuda or x.requires_grad for x in tensors)
        if is_plain or not self._enabled:
            return self._function(*inputs)
        self._forget_if_changed()
        if _has_hooks(self._modules):
            return self._function(*inputs)

        shapes = ((x.shape, x.dtype, x.device) if isinstance(x, Tensor) else x for x in leaves)
        key = (structure, *shapes, torch.is_grad_enabled(), torch.is_autocast_enabled("cuda"))
        if key not in self._graphs and len(self._graphs) == _MOST_GRAPHS:
            return self._function(*inputs)
        graph, first_call = self._graphs.setdefault(key, None), (key, threading.current_thread())
        if graph is None and first_call not in self._called:
            # A capture can't load kernels, let cuDNN choose among them, or make a thread's handles.
            self._called.add(first_call)
            return self._function(*inputs)
        with torch.cuda.device(tensors[0].device):
            graph = self._graphs[key] = graph or self._capture(inputs)
            return graph(tensors)

    def _capture(self, inputs: tuple[Any, ...]) -> _Graph:
        learns = torch.is_grad_enabled()
        # All graphs share the generator's state, which must not become an inference tensor.
        with torch.inference_mode(False), torch.set_grad_enabled(learns):
            return _Graph(self._function, inputs, self._modules, self._memory)

    def _forget_if_changed(self) -> None:
        """Drop the graphs if a module or a weight was replaced or frozen: they hold addresses."""
        if _contents(self._modules) != self._contents:
            self._modules, self._called = list(self._roots.modules()), set()
            self._graphs, self._contents, self._memory = {}, _contents(self._modules), _Memory()


def _contents(modules: Sequence[nn.Module]) -> list[object]:
    """Return the children of modules, and where their tensors are."""
    contents: list[object] = []
    for module in modules:
        contents += module._modules.values()
        for tensor in (*module._parameters.values(), *module._buffers.values()):
            if tensor is not None:
                contents += tensor.data_ptr(), tensor.requires_grad
    return contents


def _has_hooks(modules: Sequence[nn.Module]) -> bool:
    """Return whether a hook would run in a plain call, which a replay would skip."""
    return nn.modules.module._has_any_global_hook() or any(
        module._forward_pre_hooks
        or module._forward_hooks
        or module._backward_pre_hooks
        or module._backward_hooks
        for module in modules
    )


class _Memory:
    """The memory for activations that the graphs of a function share."""

    def __init__(self) -> None:
        self.pool: Any = None
        self.replays = 0
        """Number of forward passes so far. Each overwrites the activations of the last one."""


class _Graph:
    """The forward and the backward pass of a function, for inputs of one shape."""

    def __init__(
        self,
        function: Callable[..., Any],
        inputs: tuple[Any, ...],
        modules: Sequence[nn.Module],
        memory: _Memory,
    ) -> None:
        self.memory = memory
        leaves, structure = tree_flatten(inputs)
        leaves = [leaf.clone() if isinstance(leaf, Tensor) else leaf for leaf in leaves]
        self.inputs = [leaf for leaf in leaves if isinstance(leaf, Tensor)]
        with _aliased(modules) as aliases, _capture(memory) as self.forward:
            outputs, self.structure = tree_flatten(function(*tree_unflatten(leaves, structure)))
        self.outputs = [output.detach() for output in outputs]
        self.is_learned = [output.requires_grad for output in outputs]
        self.parameters: list[nn.Parameter] = []
        if learned := [output for output in outputs if output.requires_grad]:
            self._capture_backward(learned, aliases)

    def _capture_backward(self, outputs: list[Tensor], aliases: dict[nn.Parameter, Tensor]) -> None:
        self.output_gradients = [torch.zeros_like(output) for output in outputs]
        with _capture(self.memory) as self.backward:
            # The activations are retained, since a loss may take several backward passes.
            gradients = torch.autograd.grad(
                outputs,
                list(aliases.values()),
                self.output_gradients,
                retain_graph=True,
                allow_unused=True,
            )
            self.gradients = []
            for parameter, gradient in zip(aliases, gradients, strict=True):
                if gradient is not None:
                    self.parameters.append(parameter)
                    # With other strides, autograd would copy it in each step.
                    self.gradients.append(torch.empty_like(parameter).copy_(gradient))

    def __call__(self, inputs: list[Tensor]) -> Any:
        torch._foreach_copy_(self.inputs, inputs)
        self.memory.replays += 1
        return tree_unflatten(_Replay.apply(self, *self.parameters), self.structure)


class _Replay(torch.autograd.Function):
    # Outputs and gradients are copied, since the next replay overwrites them. Otherwise `.grad`
    # would be the graph's own memory, and accumulated gradients would silently be wrong.

    @staticmethod
    def forward(ctx: Any, graph: _Graph, *parameters: Tensor) -> tuple[Tensor, ...]:
        graph.forward.replay()
        ctx.set_materialize_grads(False)
        ctx.graph, ctx.replays = graph, graph.memory.replays
        outputs = tuple(output.clone() for output in graph.outputs)
        pairs = zip(outputs, graph.is_learned, strict=True)
        ctx.mark_non_differentiable(*(output for output, is_learned in pairs if not is_learned))
        return outputs

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Tensor | None) -> tuple[Tensor | None, ...]:
        graph = ctx.graph
        if ctx.replays != graph.memory.replays:
            raise PTQ4VMError(
                "The network ran again before its backward pass, which a CUDA graph can't do. Set "
                "the phase's replay to false."
            )
        learned = compress(gradients, graph.is_learned)
        for stored, gradient in zip(graph.output_gradients, learned, strict=True):
            if gradient is None:  # no loss reads this output
                stored.zero_()
            else:
                stored.copy_(gradient)
        graph.backward.replay()
        return None, *torch._foreach_mul(graph.gradients, 1)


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
def _capture(memory: _Memory) -> Iterator[torch.cuda.CUDAGraph]:
    graph = torch.cuda.CUDAGraph()
    stream = _capture_stream(torch.cuda.current_device())
    collects = gc.isenabled()
    gc.disable()  # freeing an earlier graph would end the capture
    try:
        # Other threads may call CUDA meanwhile: they pin batches, watch NCCL or matte other clips.
        with _CAPTURING, torch.cuda.graph(graph, memory.pool, stream, "thread_local"):
            yield graph
    finally:
        if collects:
            gc.enable()
    memory.pool = graph.pool()


@cache
def _capture_stream(device: int) -> torch.cuda.Stream:
    """Return one stream for all captures on a GPU: cuBLAS keeps a workspace for each stream."""
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
