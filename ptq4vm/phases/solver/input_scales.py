"""Scales and shifts of input channels, chosen by the error of each layer's output."""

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
from ptq4vm.quantizers.observers import merge_observers

_FEW_BITS, _FINE_BITS = 4, 8


@torch.no_grad()
def choose_input_scales(
    layers: Sequence[QuantizedLayer],
    run: Callable[[], object],
    share: Callable[[Any], Any] = lambda work: work,
    solved: bool = False,
    *,
    others: Mapping[QuantizedLayer, Sequence[QuantizedLayer]] = MappingProxyType({}),
    sequences: int = 1,
    gather: Callable[[Any], list[Any]] = lambda value: [value],
) -> list[InputScale | None]:
    """Return a scale and shift for the input channels of each layer; None where none is worth it.

    A layer that reads values of very different ranges, such as colors beside feature maps, spends
    few codes of its one grid on the small ones. Channels divided by s = rᵅ, where r is a channel's
    largest magnitude, come closer to each other; the weights multiplied by s differ more instead
    (migration of difficulty as in SmoothQuant, arXiv 2211.10438, at every layer, since the division
    fuses with the quantization that follows). Channels less a shift, the middle of their range or
    their mean, are centred on 0 too (arXiv 2304.09145): what is constant needs no codes, and its
    product with the weights, in the bias, is exact. Squeeze-excitation reads little else. Channels
    that are often exactly 0, as the recurrent state before the first frame, keep 0 on the grid.

    Exponent and shift with the least squared error of the layer's output are chosen: by
    ``fine_scales.py`` for solved layers of 8 bits, else by ``scale_search.py``. Before
    solving with 4-bit activations, a rule replaces the search.

    Args:
        layers: of one block, their weights float.
        run: runs the block over all sequences, one after the other.
        share: returns the layers that this process chooses for, from the inputs of all.
        solved: the weights will be solved. Otherwise only convolutions are scaled.
        others: by layer, further ones that read its input and get its scale.
        sequences: number of sequences of ``run``.
        gather: returns what each process has.
    """
    scalable = [layer for layer in layers if layer.input_scale is not None]
    if not solved:  # published and learned roundings keep their results on linear layers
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
    observers = {layer: merge_observers(gather(own)) for layer, own in observers.items()}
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

    return [choose(layer) for layer in share(layers)]


@torch.no_grad()
def group_readers(
    layers: Sequence[QuantizedLayer], run: Callable[[], object]
) -> dict[QuantizedLayer, list[QuantizedLayer]]:
    """Return the layers that choose a scale, each with the others that take it.

    Linear layers that read one tensor, as those of attention do, share their scale. It can then be
    folded into the norm before them, and a runtime quantizes the tensor once.

    Args:
        layers: of one block.
        run: runs the block over one sequence.
    """
    linear = [x for x in layers if isinstance(x, QuantizedLinear) and x.input_scale is not None]
    read: dict[QuantizedLayer, list[Tensor]] = defaultdict(list)  # kept, so that ids stay unique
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
    """Scale and shift the inputs of layers, in place, where that is worth it."""
    for layer, input_scale in zip(layers, scales, strict=True):
        if input_scale is not None and layer.input_scale is not None:
            scale, shift = (values.view_as(layer.input_scale) for values in input_scale)
            layer.scale_input_(scale, shift)
