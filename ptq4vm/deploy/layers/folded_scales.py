"""Input scales of linear layers, folded into the norm or layer before where that is exact."""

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
from ptq4vm.quantizers import QuantizedLinear


@torch.no_grad()
def fold_input_scales_(network: MattingModel) -> None:
    """Fold input scales into a preceding module if all its readers are linear with one scale."""
    if not any(_is_scaled(module) for module in network.modules()):
        return
    for name, (names, is_rectified) in on_meta_device(_find_readers, network).items():
        readers: list[Any] = [network.get_submodule(reader) for reader in names]
        scale, shift = readers[0].input_scale, readers[0].input_shift
        is_common = all(x.input_scale.equal(scale) and x.input_shift.equal(shift) for x in readers)
        source: Any = network.get_submodule(name)
        has_bias = getattr(source, "bias", None) is not None
        if not is_common or (shift.any() and (is_rectified or not has_bias)):
            continue
        if isinstance(source, QuantizedLinear):
            source.weight_quantizer.scale.div_(scale[:, None])  # its codes stay
        # New parameters, since another module may share them.
        along_outputs = scale[:, None] if source.weight.dim() == 2 else scale
        source.weight = nn.Parameter(source.weight / along_outputs, requires_grad=False)
        if has_bias:
            source.bias = nn.Parameter((source.bias - shift) / scale, requires_grad=False)
        for reader in readers:
            reader.scales_input = reader.shifts_input = False


def _is_scaled(module: nn.Module) -> bool:
    return isinstance(module, QuantizedLinear) and (module.scales_input or module.shifts_input)


def _can_scale_output(module: nn.Module) -> bool:
    if isinstance(module, QuantizedLinear):
        is_per_channel = module.weight_quantizer.spec.granularity == "per_channel"
        return is_per_channel and module.output_quantizer is None and module.activation is None
    is_norm = type(module) in (nn.LayerNorm, nn.RMSNorm)
    return is_norm and isinstance(module.weight, Tensor) and module.weight.dim() == 1


class _Flow(TorchDispatchMode):
    """Follows the outputs of modules, by their ids, to the scaled layers that read them."""

    def __init__(self) -> None:
        super().__init__()
        self.outputs: dict[int, tuple[str, Tensor]] = {}
        self.sources: dict[str, set[str | None]] = defaultdict(set)
        """Source modules of each scaled layer; None stands for any other operation."""
        self.read_by_others: set[str] = set()
        self.rectified: set[str] = set()
        self.owners: dict[int, set[str]] = defaultdict(set)
        """Modules by the ids of their parameters, which folding changes for every reader."""
        self.is_paused = False
        self._is_in_owner = False
        self._before_relu: str | None = None

    def __torch_dispatch__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        if not self.is_paused:
            self.read((args, kwargs))
        return func(*args, **(kwargs or {}))

    def read(self, values: Any) -> None:
        """Note that something other than a scaled layer reads these tensors."""
        for key in map(id, tree_leaves(values)):
            if key in self.outputs:
                self.read_by_others.add(self.outputs[key][0])
            if key in self.owners and not self._is_in_owner:
                self.read_by_others |= self.owners[key]

    def begin(self, module: nn.Module, inputs: Any) -> None:
        """Note the call of a module that can scale its output."""
        self._is_in_owner = True

    def write(self, name: str, module: nn.Module, inputs: Any, output: Tensor) -> None:
        """Note the output of a module that can scale it."""
        self.outputs[id(output)] = name, output  # kept, so that its id isn't reused
        self._is_in_owner = False

    def enter(self, name: str, module: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        """Note the input of a scaled layer or a ReLU, whose own operations don't count."""
        source, _ = self.outputs.get(id(inputs[0]), (None, None))
        if isinstance(module, nn.ReLU):
            self._before_relu = source
        else:
            self.sources[name].add(source)
        self.is_paused = True

    def leave(self, module: nn.Module, inputs: Any, output: Tensor) -> None:
        """Count operations again. A positive scale passes through a ReLU."""
        if isinstance(module, nn.ReLU) and self._before_relu is not None:
            self.rectified.add(self._before_relu)
            self.write(self._before_relu, module, inputs, output)
        self.is_paused = False


def _find_readers(network: MattingModel) -> dict[str, tuple[list[str], bool]]:
    """Find modules read only by scaled layers; return readers and whether a ReLU is between."""
    flow, src = _Flow(), example_frame(network)
    with flow, ExitStack() as hooks:
        for name, module in network.named_modules():
            if _is_scaled(module) or type(module) is nn.ReLU:
                hooks.enter_context(module.register_forward_pre_hook(partial(flow.enter, name)))
                hooks.enter_context(module.register_forward_hook(flow.leave))
            if _can_scale_output(module):
                for parameter in module.parameters(recurse=False):
                    flow.owners[id(parameter)].add(name)
                hooks.enter_context(module.register_forward_pre_hook(flow.begin))
                hooks.enter_context(module.register_forward_hook(partial(flow.write, name)))
        output = network.forward_frame(src, network.initial_state(src))
    flow.read((output.fgr, output.pha, output.state))
    readers = defaultdict(list)
    for name, sources in flow.sources.items():
        for source in filter(None, sources):
            readers[source].append(name)
            if len(sources) > 1:
                flow.read_by_others.add(source)
    return {
        source: (names, source in flow.rectified)
        for source, names in readers.items()
        if source not in flow.read_by_others
    }
