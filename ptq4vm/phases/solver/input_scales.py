"""SmoothQuant-like scales and shifts of input channels, chosen by each layer's output error."""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from types import MappingProxyType
from typing import Any

import torch
from torch import Tensor, nn

from ptq4vm.phases.solver.channel_stats import measure_channels
from ptq4vm.phases.solver.scale_search import EXPONENTS as EXPONENTS
from ptq4vm.phases.solver.scale_search import InputScale as InputScale
from ptq4vm.phases.solver.scale_search import ObservedInputs, scale_by_range, search_scale
from ptq4vm.phases.solver.scales_8bit import estimate_scale
from ptq4vm.quantizers import Observer, QuantizedLayer, QuantizedLinear, disable_quantization
from ptq4vm.quantizers.observers import gather_observer

_FEW_BITS, _FINE_BITS = 4, 8


@torch.no_grad()
def choose_input_scales(
    layers: Sequence[QuantizedLayer],
    run: Callable[[], object],
    shard: Callable[[Any], Any] = lambda work: work,
    solved: bool = False,
    *,
    others: Mapping[QuantizedLayer, Sequence[QuantizedLayer]] = MappingProxyType({}),
    sequences: int = 1,
    gather: Callable[[Any], list[Any]] = lambda value: [value],
) -> list[InputScale | None]:
    """Return a scale and shift for the input channels of each layer; None where none is worth it.

    Input channels can have very different ranges, such as colors next to feature maps. A per-tensor
    quantizer then leaves few levels for the small channels. Dividing each channel by s = rᵅ, where
    r is its absolute maximum, evens out the ranges. The weights are multiplied by s, which migrates
    the difficulty to them, as in SmoothQuant (arXiv 2211.10438). This works at every layer, since
    the division fuses with the quantization that follows.

    Subtracting a shift, the midrange or the mean, also centers each channel on 0 (arXiv
    2304.09145). The constant part then needs no levels, and its product with the weights moves into
    the bias exactly. Squeeze-excitation inputs consist mostly of such a constant. Channels that are
    often exactly 0, like the initial recurrent state, keep 0 representable.

    The exponent and shift minimize the squared error of the layer's output. ``scales_8bit.py``
    chooses them for solved 8-bit layers, and ``scale_search.py`` for other layers. Solved layers
    with 4-bit activations use a fixed rule instead of the search.

    Args:
        layers: the layers of one block, with float weights.
        run: runs the block over all sequences, one after the other.
        shard: returns this rank's shard of the layers. The input statistics come from all ranks.
        solved: True if GPTQ will solve the weights. Otherwise only convolutions are scaled.
        others: maps a layer to the other layers that share its input and its scale.
        sequences: number of sequences of ``run``.
        gather: all-gather function.
    """
    scalable = [layer for layer in layers if layer.input_scale is not None]
    if not solved:  # skip linear layers to preserve the results of published and learned roundings
        scalable = [layer for layer in scalable if not isinstance(layer, QuantizedLinear)]
    fine: dict[nn.Module, QuantizedLayer] = {
        layer: layer for layer in scalable if solved and layer.activation_spec.bits >= _FINE_BITS
    }
    inputs: dict[QuantizedLayer, ObservedInputs] = {}
    observers: dict[QuantizedLayer, Observer] = {}
    for layer in scalable:
        if solved and layer.activation_spec.bits <= _FEW_BITS:
            observers[layer] = Observer(replace(layer.activation_spec, granularity="per_channel"))
        elif layer not in fine:
            inputs[layer] = ObservedInputs()

    def keep(layer: QuantizedLayer, arguments: tuple[Tensor, ...]) -> None:
        if layer in observers:
            observers[layer].observe(layer.as_map(arguments[0]))
        else:
            inputs[layer].add(layer.as_map(arguments[0]))

    every_layer = [*layers, *(other for layer in layers for other in others.get(layer, ()))]
    with disable_quantization(every_layer), ExitStack() as hooks:
        for layer in (*inputs, *observers):
            hooks.enter_context(layer.register_forward_pre_hook(keep))
        channels = measure_channels(fine, run, sequences, gather)
    for layer, own in observers.items():
        observers[layer] = gather_observer(own, gather, layer.weight.device)
    for layer, observed in inputs.items():
        observed.join_(gather, layer.weight.device)

    def choose(layer: QuantizedLayer) -> InputScale | None:
        weight = torch.cat([reader.weight for reader in (layer, *others.get(layer, ()))])
        if layer in channels:
            return estimate_scale(layer, weight, channels[layer])
        if layer in inputs and inputs[layer].frames:
            return search_scale(layer, weight, inputs[layer], solved=solved)
        if layer in observers and observers[layer].samples:
            return scale_by_range(observers[layer])
        return None

    return [choose(layer) for layer in shard(layers)]


@torch.no_grad()
def group_readers(
    layers: Sequence[QuantizedLayer], run: Callable[[], object]
) -> dict[QuantizedLayer, list[QuantizedLayer]]:
    """Group layers that share an input scale; map the first of each group to the rest.

    Linear layers with the same input tensor, such as attention projections, share a scale. The
    scale can then be folded into the preceding norm, and a runtime quantizes the tensor once.

    Args:
        layers: the layers of one block.
        run: runs the block over one sequence.
    """
    linear = [x for x in layers if isinstance(x, QuantizedLinear) and x.input_scale is not None]
    # Holding the tensors keeps their ids unique.
    read: dict[QuantizedLayer, list[Tensor]] = defaultdict(list)
    if len(linear) > 1:
        with disable_quantization(layers), ExitStack() as hooks:
            for reader in linear:
                keep = reader.register_forward_pre_hook(lambda layer, x: read[layer].append(x[0]))
                hooks.enter_context(keep)
            run()
    groups: dict[object, list[QuantizedLayer]] = defaultdict(list)
    for layer in layers:
        key = (*map(id, read[layer]), layer.activation_spec) if read[layer] else layer
        groups[key].append(layer)
    return {first: others for first, *others in groups.values()}


def set_input_scales(layers: Sequence[QuantizedLayer], scales: Sequence[InputScale | None]) -> None:
    """Apply input scales and shifts to layers in place, skipping entries that are None."""
    for layer, input_scale in zip(layers, scales, strict=True):
        if input_scale is not None and layer.input_scale is not None:
            scale, shift = (values.view_as(layer.input_scale) for values in input_scale)
            layer.scale_input_(scale, shift)
