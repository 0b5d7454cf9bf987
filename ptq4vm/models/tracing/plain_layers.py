"""Conversion of a network to plain ``torch.nn`` layers in float32, as quantization needs them.

:func:`plain_copy` replaces parametrised and wrapped layers before the network is traced.
Afterwards, :func:`add_layers` replaces operations that use weights outside of a layer.
"""

import copy
import warnings
from collections.abc import Mapping
from operator import attrgetter
from types import MappingProxyType
from typing import Any

import numpy as np
import torch
from torch import Tensor, fx, nn
from torch.nn.utils import parametrize, prune, remove_spectral_norm, remove_weight_norm
from torch.nn.utils.spectral_norm import SpectralNorm
from torch.nn.utils.weight_norm import WeightNorm

from ptq4vm.errors import PTQ4VMError
from ptq4vm.models.tracing.frame_graph import FrameGraph, call_instead, first_names


def plain_copy(net: nn.Module) -> nn.Module:
    """Return a frozen copy in evaluation mode and float32, without parametrisations.

    Weight norm, spectral norm and pruning compute the weight at each call of a layer, where
    quantization can't see it. In the copy, the computed weight is the layer's parameter. Wrappers
    of ``torch.compile`` and for several devices are removed.

    Raises:
        PTQ4VMError: The network can't be copied.
    """
    net = _copy(unwrapped(net))
    # One call a line: a network may override these methods, and return nothing from them.
    net.eval()
    for module in list(net.modules()):
        for name, child in list(module.named_children()):
            if unwrapped(child) is not child:
                setattr(module, name, unwrapped(child))
        _remove_parametrizations(module)
        _use_plain_settings(module)
        if isinstance(module, fx.GraphModule):
            _forget_graph(module)
    net.float()
    net.requires_grad_(False)
    return net


def unwrapped(net: nn.Module) -> nn.Module:
    """Return the module inside any ``torch.compile`` and DataParallel wrappers."""
    if isinstance(net, nn.DataParallel | nn.parallel.DistributedDataParallel):
        return unwrapped(net.module)
    # Not by its class, whose import takes seconds.
    return unwrapped(net._orig_mod) if "_orig_mod" in net._modules else net  # type: ignore[arg-type]


def _copy(net: nn.Module) -> nn.Module:
    # Values that hooks computed in training can't be copied. They are computed again.
    computed = {}
    for module in net.modules():
        for value in (*vars(module).values(), *module.buffers(recurse=False)):
            if isinstance(value, Tensor) and not value.is_leaf:
                computed[id(value)] = value.detach().clone()
    try:
        return copy.deepcopy(net, computed)
    except Exception as error:  # of any object that the network holds
        raise PTQ4VMError(
            f"The network can't be copied with copy.deepcopy ({type(error).__name__}: {error}). "
            "Create it again and load its weights, or remove what can't be copied."
        ) from error


def _forget_graph(module: fx.GraphModule) -> None:
    """Turn a GraphModule into a plain module, so that copies don't need its graph's children."""
    plain_class = type(type(module).__name__, (nn.Module,), {"forward": type(module).forward})
    module.graph = fx.Graph()
    module.__class__ = plain_class


def _remove_parametrizations(module: nn.Module) -> None:
    if parametrize.is_parametrized(module):
        # Not by remove_parametrizations: it changes the class, which the given network's layer has.
        names = list(module.parametrizations)  # type: ignore[arg-type]
        values = {name: nn.Parameter(getattr(module, name).detach()) for name in names}
        module.__class__ = type(module).__bases__[0]
        del module.parametrizations
        for name, value in values.items():
            module.register_parameter(name, value)
    for hook in list(module._forward_pre_hooks.values()):  # the older kind
        if isinstance(hook, WeightNorm):
            remove_weight_norm(module, hook.name)
        elif isinstance(hook, SpectralNorm):
            remove_spectral_norm(module, hook.name)
            module._load_state_dict_pre_hooks.clear()  # it leaves a hook that expects its names
        elif isinstance(hook, prune.BasePruningMethod):
            prune.remove(module, hook._tensor_name)


def _use_plain_settings(module: nn.Module) -> None:
    """Replace a layer's settings with equivalent ones that runtimes support."""
    if type(module) is nn.InstanceNorm2d and module.track_running_stats:
        module.__class__ = nn.BatchNorm2d  # type: ignore[assignment]  # in evaluation mode
    if isinstance(module, nn.Conv2d) and isinstance(module.padding, str):
        sides = _padded_pixels(module)
        if not any(side % 2 for side in sides):  # else one side gets more than the other
            module.padding = tuple(side // 2 for side in sides)


def _padded_pixels(conv: nn.Conv2d) -> list[int]:
    """Return the total rows and columns that the padding ``same`` or ``valid`` adds."""
    pairs = zip(conv.kernel_size, conv.dilation, strict=True)
    return [dilation * (size - 1) * (conv.padding == "same") for size, dilation in pairs]


class PlainWeights:
    """Maps the tensors of a network to the names and values that its plain copy needs.

    Args:
        net: Network as it was given.
        plain: Its plain copy.
    """

    moved: Mapping[str, str] = MappingProxyType({})
    """New names of parameters that :func:`add_layers` moved."""
    known: Mapping[str, np.ndarray] = MappingProxyType({})
    """Values of the buffers that are constants of the trace."""

    def __init__(self, net: nn.Module, plain: nn.Module) -> None:
        net = unwrapped(net)
        self._names = frozenset(net.state_dict())
        self._first_names = first_names(plain)
        self._changed = self._names - plain.state_dict().keys()
        self._net = _copy(net) if self._changed else None

    def __call__(self, state: dict[str, Tensor]) -> dict[str, Tensor]:
        """Return the tensors for the plain copy; also accepts tensors of the plain copy itself."""
        if self._names.isdisjoint(state):
            state = {key.removeprefix("net."): value for key, value in state.items()}
        renamed = {}
        for key, value in self._computed(state).items():
            if key in self.known and value.tolist() != self.known[key].tolist():
                raise PTQ4VMError(
                    f"The network was traced with other values of {key}, which its code reads. "
                    "Load these weights before you call from_module."
                )
            module, _, tensor = key.rpartition(".")
            if module:
                first_name = self._first_names.get(module, module)
                new_key = f"net.{first_name}.{tensor}"
            else:
                new_key = f"net.{key}"
            renamed[self.moved.get(new_key, new_key)] = value
        return renamed

    def _computed(self, state: dict[str, Tensor]) -> dict[str, Tensor]:
        """Return the tensors, with computed weights instead of the values they depend on."""
        if self._net is None or self._changed.isdisjoint(state):
            return state
        originals = {key: state[key] for key in self._changed & state.keys()}
        try:
            self._net.load_state_dict(originals, strict=False)
        except RuntimeError:
            return state  # Other shapes are reported by who loads the result.
        # Only layers that the frame function uses may have their names here.
        missing = self._changed - originals.keys()
        tensors = {key: tensor for key, tensor in state.items() if key not in originals}
        for key, tensor in plain_copy(self._net).state_dict().items():
            layer = key[: key.rfind(".") + 1]
            if key not in self._names and not any(name.startswith(layer) for name in missing):
                tensors[key] = tensor
        return tensors

    def __deepcopy__(self, memo: dict[int, object]) -> PlainWeights:
        return self  # Tensors of _net are loaded at each call.


_CONVOLUTIONS = (torch.ops.aten.conv2d.default, torch.ops.aten.conv2d.padding)
_LINEAR = torch.ops.aten.linear.default
_BATCH_NORM = torch.ops.aten.batch_norm.default
_NAME = "layer"
"""Name of an added layer within the module that owned its weight."""


def add_layers(traced: FrameGraph) -> dict[str, str]:
    """Turn convolutions, linear operations and BatchNorm outside of torch's layers into layers.

    A convolution that pads by itself, one that holds its norm, ``F.linear`` with a module's
    parameter, or a BatchNorm that holds its activation gets a layer ``<module>.layer`` with the
    parameters. Fixed filters stay functions.

    Warns about operations whose weight is computed or shared: they stay in float.

    Returns:
        Names of the parameters that were moved, with the new ones.
    """
    root = traced.root
    learned: set[fx.Node] = set()  # what depends on parameters
    operations: list[fx.Node] = []
    float_layers: list[str] = []
    for node in traced.graph.nodes:
        if node.target in (*_CONVOLUTIONS, _LINEAR):
            sources = [source for source in node.args[1:3] if source is not None]
            if all(_is_parameter(x, root) and _has_one_reader(x) for x in sources):
                operations.append(node)
            elif not learned.isdisjoint(sources):
                float_layers.append(_module_name(node))
        reads_learned = not learned.isdisjoint(node.all_input_nodes)
        if node.op == "call_module" or _is_parameter(node, root) or reads_learned:
            learned.add(node)
    moved = _add_norms(traced)
    for node in operations:
        moved |= _replace(node, root)
    _pad_before(traced)
    for module in root.modules():
        if isinstance(module, nn.MultiheadAttention):
            # It only holds its projections here. Quantization rejects attention modules that run.
            if not hasattr(module.out_proj, "weight"):  # an emptied nn.Linear can't be printed
                module.out_proj.__class__ = nn.Module  # type: ignore[assignment]
            module.__class__ = nn.Module  # type: ignore[assignment]
    if float_layers:
        warnings.warn(
            f"{len(float_layers)} convolutions or linear layers stay in float, because their "
            "weights are shared or computed for each frame: "
            f"{', '.join(dict.fromkeys(float_layers))}. To quantize them, give each its own "
            "nn.Conv2d or nn.Linear with fixed weights.",
            stacklevel=3,
        )
    return moved


def _pad_before(traced: FrameGraph) -> None:
    """Add explicit padding before convolutions whose ``same`` padding is asymmetric."""
    uneven = {}
    for node in traced.graph.nodes:
        conv = traced.called(node)
        if isinstance(conv, nn.Conv2d) and conv.padding == "same":
            uneven[node] = conv, _padded_pixels(conv)
    for node, (conv, (rows, columns)) in uneven.items():
        x: Any = node.args[0]
        sides = [columns // 2, columns - columns // 2, rows // 2, rows - rows // 2]
        with traced.graph.inserting_before(node):
            padded = traced.graph.call_function(torch.ops.aten.pad.default, (x, sides))
        # Not by padding the example, which would turn its open sizes into numbers.
        *others, height, width = x.meta["val"].shape
        example = x.meta["val"].new_empty((*others, height + rows, width + columns))
        padded.meta = {**node.meta, "val": example}
        node.args = (padded,)
        conv.padding = (0, 0)


def _is_parameter(node: fx.Node, root: nn.Module) -> bool:
    return node.op == "get_attr" and isinstance(attrgetter(str(node.target))(root), nn.Parameter)


def _has_one_reader(parameter: fx.Node) -> bool:
    """Return whether one operation reads a parameter, and its own module isn't called."""
    owner = str(parameter.target).rpartition(".")[0]
    calls = parameter.graph.find_nodes(op="call_module", target=owner)
    return len(parameter.users) == 1 and not calls


def _replace(node: fx.Node, root: nn.Module) -> dict[str, str]:
    """Replace an operation by a layer; return the old and new names of its parameters."""
    sources: dict[str, Any] = {"weight": node.args[1]}
    if len(node.args) > 2 and node.args[2] is not None:
        sources["bias"] = node.args[2]
    owner = sources["weight"].target.rpartition(".")[0]
    parent = root.get_submodule(owner)
    name = f"{_NAME}_{node.name}" if hasattr(parent, _NAME) else _NAME
    parameters = {key: attrgetter(source.target)(root) for key, source in sources.items()}
    layer = _layer(node, **parameters)
    parent.add_module(name, layer.train(root.training))
    call_instead(node, f"{owner}.{name}", node.args[0])
    moved = {}
    for key, source in sources.items():
        moved[source.target] = f"{owner}.{name}.{key}"
        holder, _, attribute = source.target.rpartition(".")
        delattr(root.get_submodule(holder), attribute)
        source.graph.erase_node(source)
    return moved


def _add_norms(traced: FrameGraph) -> dict[str, str]:
    """Call a layer for each BatchNorm of a subclass, and for further uses of a shared one.

    Returns:
        Old and new names of their parameters.
    """
    root = traced.root
    moved: dict[str, str] = {}
    names: dict[nn.Module, list[str]] = {}
    for name, module in root.named_modules(remove_duplicate=False):
        names.setdefault(module, []).append(name)
    layers = {
        module: module_names[0]
        for module, module_names in names.items()
        if isinstance(module, nn.BatchNorm2d)
    }
    for node in traced.graph.find_nodes(op="call_function", target=_BATCH_NORM):
        sources = [source for source in node.args[1:5] if source is not None]
        owners = {str(source.target).rpartition(".")[0] for source in sources}
        norm: Any = root.get_submodule(owners.pop()) if len(owners) == 1 else root
        if norm not in layers:
            continue
        if type(norm) not in (nn.BatchNorm2d, nn.Module):
            layer = nn.BatchNorm2d(norm.num_features, norm.eps, affine=norm.affine)
            for key in layer.state_dict():
                setattr(layer, key, getattr(norm, key))
                delattr(norm, key)
                for name in names[norm]:
                    moved[f"{name}.{key}"] = f"{name}.{_NAME}.{key}"
            norm.__class__ = nn.Module  # its activation, if it has one, stays
            norm.add_module(_NAME, layer.train(root.training))
            layers[norm] += f".{_NAME}"
        call_instead(node, layers[norm], node.args[0])
        for source in sources:
            if not source.users:
                traced.graph.erase_node(source)
    return moved


def _layer(node: fx.Node, weight: nn.Parameter, bias: nn.Parameter | None = None) -> nn.Module:
    """Return torch's layer for an operation."""
    outputs, inputs, *kernel_size = weight.shape
    layer: Any
    with torch.device("meta"):  # no values to draw at random
        if node.target is _LINEAR:
            layer = nn.Linear(inputs, outputs, bias=bias is not None)
        else:
            names = ("stride", "padding", "dilation", "groups")
            options: dict[str, Any] = dict(zip(names, node.args[3:], strict=False))
            options |= node.kwargs
            options |= {"kernel_size": kernel_size, "bias": bias is not None}
            in_channels = inputs * options.get("groups", 1)
            layer = nn.Conv2d(in_channels, outputs, **options)
    layer.weight = weight
    layer.bias = bias
    _use_plain_settings(layer)
    return layer


def _module_name(node: fx.Node) -> str:
    """Return the name of the module that runs an operation."""
    stack = node.meta.get("nn_module_stack") or {"": ("the frame function",)}
    return str(list(stack.values())[-1][0] or "the frame function")
