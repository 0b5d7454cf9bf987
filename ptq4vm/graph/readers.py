"""Which modules read the outputs of layers and activation functions."""

from collections import defaultdict
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from ptq4vm.graph.trace import example_frame, on_meta_device
from ptq4vm.models.base import MattingModel
from ptq4vm.models.tracing.frame_graph import ACTIVATIONS
from ptq4vm.quantizers import QuantizedLayer


def sole_readers(network: MattingModel) -> dict[str, str]:
    """Return the pairs of modules in which one writes only for the other, as writer: reader.

    The modules are quantized layers and activation functions, by name. Nothing else reads the
    writer's output, and the reader has no other input, at any downsample ratio.
    """
    links = on_meta_device(_find_links, network)
    readers, writers = defaultdict(set), defaultdict(set)
    for writer, reader in links:
        readers[writer].add(reader)
        writers[reader].add(writer)
    return {
        writer: reader
        for writer, reader in links
        if writer and reader and len(readers[writer]) == len(writers[reader]) == 1
    }


class _Links(TorchDispatchMode):
    """Records the writer and the reader of tensors. None stands for any other operation."""

    def __init__(self) -> None:
        super().__init__()
        self.links: set[tuple[str | None, str | None]] = set()
        self._outputs: dict[int, tuple[str, Tensor]] = {}  # kept, so that ids aren't reused
        self._depth = 0

    def __torch_dispatch__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        self.read(None, (args, kwargs))
        return func(*args, **(kwargs or {}))

    def read(self, reader: str | None, values: Any) -> None:
        """Record that these tensors are read, unless a module is at work inside."""
        if self._depth == 0:
            for value in tree_leaves(values):
                writer, _ = self._outputs.get(id(value), (None, None))
                self.links.add((writer, reader))

    def enter(self, name: str, module: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        """Record a module's input."""
        self.read(name, inputs)
        self._depth += 1

    def leave(self, name: str, module: nn.Module, inputs: Any, output: Tensor) -> None:
        """Record a module's output."""
        self._depth -= 1
        self._outputs[id(output)] = name, output


@torch.no_grad()
def _find_links(network: MattingModel) -> set[tuple[str | None, str | None]]:
    recorder = _Links()
    with ExitStack() as stack:
        for name, module in network.named_modules():
            if isinstance(module, QuantizedLayer) or type(module) in ACTIVATIONS:
                stack.enter_context(module.register_forward_pre_hook(partial(recorder.enter, name)))
                stack.enter_context(module.register_forward_hook(partial(recorder.leave, name)))
        stack.callback(setattr, network, "downsample_ratio", network.downsample_ratio)
        # A refiner runs only below ratio 1.
        for ratio in {network.downsample_ratio, network.fixed_ratio or 0.5}:
            network.downsample_ratio = ratio
            src = example_frame(network)
            with recorder:
                output = network.forward_frame(src, network.initial_state(src))
            recorder.read(None, (output.fgr, output.pha, output.state))
    return recorder.links
