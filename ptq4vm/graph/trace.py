"""Tracing of executed layers in order, by forward hooks."""

import copy
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from ptq4vm.errors import PTQ4VMError
from ptq4vm.models.base import MattingModel, frame_channels
from ptq4vm.models.tracing.frame_graph import ACTIVATIONS, LAYERS
from ptq4vm.quantizers import QuantizedLayer

_LAYERS = (*LAYERS, QuantizedLayer)
_CHOICES = {"argmax", "argmin", "argsort", "masked_select", "nonzero", "sort", "topk"}


@dataclass
class TracedLayer:
    """Executed convolution or linear layer."""

    name: str
    macs: int = 0
    """Multiply-accumulates for one frame of the traced size."""
    values: int = 0
    """Number of activation values read and written for one frame of the traced size."""
    batch_norm: str | None = None
    """Name of the foldable BatchNorm. It is the only consumer of the output."""
    activation: str | None = None
    """Name of the activation function, if it is the only consumer of the (normalised) output."""
    source: str | None = None
    """Name of the layer that produces the input, directly or through its activation function."""
    pooled: bool = False
    """True if the output is a single pixel, as after global pooling."""
    plain: bool = True
    """False if the layer is a subclass that computes something other than its base class."""
    follows_choice: bool = False
    """True if the layer runs after a data-dependent selection of pixels, such as ``topk``.

    The quantized and float networks may select different pixels, so the layer's inputs can't be
    compared elementwise.
    """
    lends_weights: bool = False
    """True if an operation outside the traced modules reads this layer's weight or bias."""


@dataclass
class _Call:
    """One call of a layer."""

    layer: TracedLayer
    batch_norm: str | None = None
    reads: int = 0
    """Number of operations that read the output."""


class _Readers(TorchDispatchMode):
    """Counts the operations that consume each layer output. Tensors are tracked by ``id``."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: dict[int, _Call] = {}
        self.has_chosen = False
        self.depth = 0
        """Number of recorded modules that are running."""
        self.read_outside: set[int] = set()
        """Ids of the tensors that are read outside of any recorded module."""

    def __torch_dispatch__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        arguments = set(map(id, tree_leaves((args, kwargs))))
        for read in self.calls.keys() & arguments:
            self.calls[read].reads += 1
        name = func._schema.name.removeprefix("aten::")
        reads_values = not name.startswith("new_") and not name.endswith("_like")
        if self.depth == 0 and reads_values:
            self.read_outside |= arguments
        is_masked = name == "index" and any(
            x is not None and x.dtype == torch.bool for x in args[1]
        )
        self.has_chosen |= is_masked or name in _CHOICES
        return func(*args, **(kwargs or {}))

    def enter(self, *_: Any) -> None:
        """Mark the start of a recorded module's forward pass."""
        self.depth += 1

    def leave(self, *_: Any) -> None:
        """Mark the end of a recorded module's forward pass."""
        self.depth -= 1


def trace(network: MattingModel, src: Tensor) -> list[TracedLayer]:
    """Run one frame, (1, 3, H, W), and return its convolutions and linear layers in order.

    Example:
        >>> from ptq4vm.graph import trace
        >>> from ptq4vm.graph.trace import example_frame
        >>> from ptq4vm.models import create_model
        >>> network = create_model("rvm_mobilenetv3")
        >>> layers = trace(network, example_frame(network))
        >>> layers[0].name, layers[0].batch_norm, layers[-1].name
        ('backbone.features.0.0', 'backbone.features.0.1', 'project_mat.conv')
    """
    recorder = _Recorder()
    with torch.no_grad(), network.evaluating(), recorder.readers, ExitStack() as hooks:
        for name, module in network.named_modules():
            if isinstance(module, _LAYERS):
                record = recorder.record_layer
            elif is_constant_norm(module):
                record = recorder.record_norm
            elif isinstance(module, ACTIVATIONS):
                record = recorder.record_activation
            else:
                continue
            hooks.enter_context(module.register_forward_pre_hook(partial(_require_input, name)))
            hooks.enter_context(module.register_forward_hook(partial(record, name)))
            hooks.enter_context(module.register_forward_pre_hook(recorder.readers.enter))
            hooks.enter_context(module.register_forward_hook(recorder.readers.leave))
        network.forward_frame(src, network.initial_state(src))
    recorder.find_shared_weights(network)
    recorder.assign_norms()
    return list(recorder.layers.values())


def _require_input(name: str, module: nn.Module, inputs: tuple[Tensor, ...]) -> None:
    if not inputs:
        raise PTQ4VMError(
            f"{name!r} is called with a keyword, as in layer(input=x). Write layer(x), or use "
            "from_module."
        )


class _Recorder:
    """Records the executed layers through forward hooks."""

    def __init__(self) -> None:
        self.layers: dict[str, TracedLayer] = {}
        self.readers = _Readers()
        self._calls: list[_Call] = []
        # Maps a tensor's id to the layer that produced it; consumers receive the same object. The
        # tensor is kept alive so that its id isn't reused.
        self._produced: dict[int, tuple[TracedLayer, Tensor]] = {}
        self._unfoldable: set[str | None] = {None}
        """Names of BatchNorms that can't be folded."""

    def record_layer(
        self, name: str, module: Any, inputs: tuple[Tensor, ...], output: Tensor
    ) -> None:
        """Record a call of a convolution or linear layer."""
        if isinstance(module, nn.Conv2d) and inputs[0].dim() != 4:
            raise PTQ4VMError(
                f"The convolution {name!r} gets a map without a batch dimension. Give it (B, C, h, "
                "w), or use from_module."
            )
        source = self._layer_before(inputs)
        layer = self.layers.setdefault(name, TracedLayer(name))
        # Each output value takes one kernel: weight[0] is (in channels / groups, kh, kw).
        layer.macs += output.numel() * module.weight[0].numel()
        layer.values += inputs[0].numel() + output.numel()
        layer.follows_choice |= self.readers.has_chosen
        layer.source = source.name if source else None
        layer.pooled = output.numel() == len(module.weight)  # one value per channel
        layer.plain = _is_plain(module, inputs[0])
        if layer.plain:
            call = _Call(layer)
            self._calls.append(call)
            self.readers.calls[id(output)] = call
        self._produced[id(output)] = (layer, output)

    def record_norm(
        self, name: str, module: Any, inputs: tuple[Tensor, ...], output: Tensor
    ) -> None:
        """Record a call of a BatchNorm."""
        layer = self._layer_before(inputs)
        call = self.readers.calls.get(id(inputs[0]))
        if layer is None or call is None:
            self._unfoldable.add(name)
            return
        call.batch_norm = name
        self._produced[id(output)] = (layer, output)

    def record_activation(
        self, name: str, module: Any, inputs: tuple[Tensor, ...], output: Tensor
    ) -> None:
        """Record a call of an activation function."""
        layer = self._layer_before(inputs)
        if layer is None:
            return
        layer.activation = name
        if output is inputs[0]:  # In-place activation: later reads don't see the raw layer output.
            self.readers.calls.pop(id(output), None)
        self._produced[id(output)] = (layer, output)

    def _layer_before(self, inputs: tuple[Tensor, ...]) -> TracedLayer | None:
        """Return the layer that produced the first input, or None."""
        layer, _ = self._produced.get(id(inputs[0]), (None, None))
        return layer

    def find_shared_weights(self, network: MattingModel) -> None:
        """Mark layers and norms whose tensors other operations read. They must not be modified."""
        for name, module in network.named_modules():
            tensors = (*module.parameters(recurse=False), *module.buffers(recurse=False))
            if self.readers.read_outside.isdisjoint(map(id, tensors)):
                continue
            self._unfoldable.add(name)
            if name in self.layers:
                self.layers[name].lends_weights = True

    def assign_norms(self) -> None:
        """Give each layer the BatchNorm that can be folded into it."""
        norms: dict[str, set[str | None]] = {name: set() for name in self.layers}
        for call in self._calls:
            norms[call.layer.name].add(call.batch_norm)
            if call.layer.lends_weights:
                self._unfoldable.add(call.batch_norm)
            if call.reads > 1:
                call.layer.activation = None
                self._unfoldable.add(call.batch_norm)
        for layer_norms in norms.values():
            if len(layer_norms) > 1:
                self._unfoldable |= layer_norms
        for name, layer in self.layers.items():
            layer.batch_norm = next(iter(norms[name] - self._unfoldable), None)


def layers_after_choice(network: MattingModel) -> set[str]:
    """Return the names of the layers that have :attr:`TracedLayer.follows_choice`."""
    return {layer.name for layer in trace(network, example_frame(network)) if layer.follows_choice}


def is_constant_norm(module: nn.Module) -> bool:
    """Return whether a module is a standard BatchNorm2d with running statistics.

    Subclasses may do more: timm's BatchNormAct2d holds an activation.
    """
    return (
        isinstance(module, nn.BatchNorm2d)
        and type(module).forward is nn.BatchNorm2d.forward
        and module.running_mean is not None
    )


def _is_plain(layer: Any, inputs: Tensor) -> bool:
    """Return whether a layer computes the same as its ``torch.nn`` class.

    Subclasses may do more: detectron2's Conv2d holds a norm and an activation.
    """
    plain_class = next((kind for kind in LAYERS if isinstance(layer, kind)), None)
    if plain_class is None or type(layer).forward is plain_class.forward:
        return True
    # Test on synthetic values: a hidden activation might have no effect on the real inputs.
    x = torch.arange(inputs.numel(), dtype=inputs.dtype, device=inputs.device).sin()
    x = x.reshape(inputs.shape)
    return torch.equal(layer.forward(x), plain_class.forward(layer, x))


def on_meta_device[Result](
    function: Callable[[MattingModel], Result], network: MattingModel
) -> Result:
    """Call a function that needs only shapes on a meta-device copy of the network.

    A real forward pass is slow and needs much memory at large frame sizes, so it is only a
    fallback.
    """
    try:
        return function(copy.deepcopy(network).to("meta"))
    except Exception:  # A custom network may be data-dependent or impossible to copy.
        return function(network)


def example_frame(
    network: MattingModel, height: int | None = None, width: int | None = None
) -> Tensor:
    """Return a grey frame, (1, 3, height, width), on the network's device.

    It has a grey mask as fourth channel if the network takes one.
    Its size defaults to the network's ``example_size``.
    """
    parameter = next(network.parameters())
    size = (height or network.example_size[0], width or network.example_size[1])
    shape = (1, frame_channels(network), *size)
    return torch.full(shape, 0.5, dtype=parameter.dtype, device=parameter.device)
