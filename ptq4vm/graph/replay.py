"""Replays a function of tensors as a CUDA graph, so that a GPU doesn't wait for Python.

A step of RVM has thousands of small kernels, and launching them takes ten times as long as running
them. A graph launches all of them at once.
"""

import os
import warnings
from collections import Counter
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_flatten

from ptq4vm.graph.cuda_graph import CapturedPasses, SharedMemory
from ptq4vm.graph.module_state import ModuleState

_MOST_GRAPHS = 8
"""Number of input shapes that get a graph. Each keeps its inputs and outputs in memory."""
_LASTING_CALLS, _MOST_SHORT_STATES = 16, 3
"""Captures don't pay for modules that change so often in a row within so many calls."""


@dataclass
class ReplayLog:
    """What the replayed functions have done in a step of a fit."""

    has_learned: bool = False
    """True if a graph has run whose parameters get gradients."""
    reasons: list[str] = field(default_factory=list)
    """Why calls were plain."""


REPLAY_LOG: ContextVar[ReplayLog | None] = ContextVar("replay_log", default=None)


def explain_plain_call(reason: str) -> None:
    """Tell the running fit why a call isn't replayed. Outside of a fit, this is a warning."""
    if log := REPLAY_LOG.get():
        log.reasons.append(reason)
    else:
        warnings.warn(f"The network runs without CUDA graphs: {reason}", stacklevel=1)


class Replayed:
    """Calls a function, and on CUDA replays its kernels, and those of its backward pass.

    The first call with inputs of a shape is plain, and the second one is captured. Results are
    ordinary tensors, so losses, gradient accumulation and optimizers work as always.

    Python doesn't run in a replay. So a change of an attribute of a module drops the graphs, and
    the call is plain while a hook, anomaly mode or a profiler is on. Replays 1, 16, 256 and so on
    are compared with a plain call. If they differ, or a capture fails, all later calls are plain.

    Args:
        function: takes and returns tensors, in any tuples, lists and dictionaries.
        modules: the modules that the function runs. Their parameters get its gradients.
        enabled: False to always call the function plainly.
    """

    def __init__(
        self, function: Callable[..., Any], modules: Iterable[nn.Module] = (), enabled: bool = True
    ) -> None:
        self._function, self._roots, self._enabled = function, list(modules), enabled
        self._state: ModuleState | None = None
        self._short_states = 0
        self._drop_graphs()

    def __call__(self, *inputs: Any) -> Any:
        """Return the function's result."""
        leaves, structure = tree_flatten(inputs)
        tensors = [leaf for leaf in leaves if isinstance(leaf, Tensor)]
        if not (self._enabled and tensors and all(x.is_cuda for x in tensors)):
            return self._function(*inputs)
        state = self._follow_changes()
        if reason := self._find_obstacle(state, tensors):
            explain_plain_call(reason)
        if reason or not self._enabled:
            return self._function(*inputs)

        shapes = ((x.shape, x.dtype, x.device) if isinstance(x, Tensor) else x for x in leaves)
        key = (structure, *shapes, torch.is_grad_enabled(), torch.is_autocast_enabled("cuda"))
        self._calls[key] += 1
        if self._calls[key] == 1:
            return self._call_first(state, inputs)
        if key not in self._graphs and len(self._graphs) == _MOST_GRAPHS:
            explain_plain_call(f"the inputs have more than {_MOST_GRAPHS} shapes")
            return self._function(*inputs)
        with torch.cuda.device(tensors[0].device):
            graph = self._checked_graph(key, state, inputs, tensors)
            if graph is None:
                return self._function(*inputs)
            if graph.parameters and (log := REPLAY_LOG.get()):
                log.has_learned = True
            return graph(tensors)

    def _follow_changes(self) -> ModuleState:
        """Drop the graphs if the modules have changed; return their present state."""
        change = self._state and self._state.find_change()
        if change:
            is_short = self._calls.total() < _LASTING_CALLS
            self._short_states = self._short_states + 1 if is_short else 0
            self._drop_graphs()
            if self._short_states == _MOST_SHORT_STATES:
                self._give_up(f"{change} keeps changing")
        if change or self._state is None:
            self._state = ModuleState(self._roots)
        return self._state

    def _find_obstacle(self, state: ModuleState, tensors: list[Tensor]) -> str | None:
        """Return why this call must be plain, if it must."""
        if torch.is_anomaly_enabled():
            return "anomaly detection is on"
        if torch.autograd._profiler_enabled():
            return "a profiler is on"
        if state.has_hooks or nn.modules.module._has_any_global_hook():
            return "a module has a hook"
        if any(x.requires_grad for x in tensors):
            return "an input needs a gradient"
        if self._memory.is_in_use:
            return "the network runs again before its backward pass"
        # Freeing a graph would free the workspace of the others: pytorch#193402.
        if os.environ.get("TORCH_CUBLAS_WORKSPACE_CACHE") == "1":
            return "TORCH_CUBLAS_WORKSPACE_CACHE is set"
        return None

    def _call_first(self, state: ModuleState, inputs: tuple[Any, ...]) -> Any:
        """Call plainly. A function that updates its tensors can't be repeated for a comparison."""
        versions = state.versions()
        result = self._function(*inputs)
        if name := state.find_write(versions):
            self._give_up(f"the forward pass changes {name}")
        return result

    def _checked_graph(
        self, key: object, state: ModuleState, inputs: tuple[Any, ...], tensors: list[Tensor]
    ) -> CapturedPasses | None:
        """Return the graph of a call, which is captured if it is new; None if it can't be used."""
        replays = self._calls[key] - 1
        if not _is_power_of_16(replays):
            return self._graphs[key]
        learns = torch.is_grad_enabled()
        # The generator's state must not become an inference tensor.
        with torch.inference_mode(False), torch.set_grad_enabled(learns):
            try:
                if key not in self._graphs:
                    graph = CapturedPasses(self._function, inputs, state.modules, self._memory)
                    self._graphs[key] = graph
                # The plain call needs memory beside the graph's, so it may fail later too.
                if self._graphs[key].matches_plain_call(tensors):
                    return self._graphs[key]
            except Exception as error:  # an error of the function recurs in the plain call
                self._give_up(f"a capture or its check failed: {_first_cause(error)}")
                return None
        reason = "a replay differed from the plain call"
        if replays > 1:
            reason += ", and earlier ones may have too. Start again with replay set to false"
        self._give_up(reason)
        return None

    def _give_up(self, reason: str) -> None:
        self._enabled = False
        self._drop_graphs()
        explain_plain_call(reason)

    def _drop_graphs(self) -> None:
        self._graphs: dict[object, CapturedPasses] = {}
        self._calls: Counter[object] = Counter()
        self._memory = SharedMemory()


def _is_power_of_16(number: int) -> bool:
    return number.bit_count() == 1 and number.bit_length() % 4 == 1


def _first_cause(error: BaseException) -> str:
    """Return the first line of the error that has ended a capture. CUDA adds one of its own."""
    return str(error.__context__ or error).partition("\n")[0]
