"""Context managers that replace the rounding, disable quantization or cache rounded weights."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from ptq4vm.quantizers.layers import QuantizedLayer
from ptq4vm.quantizers.weights import NoRounding, Rounding


@contextmanager
def temporary_rounding(layers: Iterable[QuantizedLayer], kind: type[Rounding]) -> Iterator[None]:
    """Replace the weight rounding of these layers, and restore it on exit.

    Args:
        layers: layers whose weights aren't fixed yet.
        kind: a rounding class without parameters, e.g. ``NearestRounding``.

    Raises:
        RuntimeError: a weight is fixed.
    """
    quantizers = [layer.weight_quantizer for layer in layers]
    if any(quantizer.fixed for quantizer in quantizers):
        raise RuntimeError("a fixed weight lies on its grid: its float value is gone")
    roundings = [quantizer.rounding for quantizer in quantizers]
    for quantizer in quantizers:
        quantizer.rounding = kind()
    try:
        yield
    finally:
        for quantizer, rounding in zip(quantizers, roundings, strict=True):
            quantizer.rounding = rounding


@contextmanager
def disable_quantization(layers: Iterable[QuantizedLayer]) -> Iterator[None]:
    """Temporarily run these layers in float, without quantizing weights or activations.

    Raises:
        RuntimeError: a weight is fixed.
    """
    layers = list(layers)
    quantizers = [quantizer for layer in layers for quantizer in layer.activation_quantizers]
    were_enabled = [quantizer.enabled for quantizer in quantizers]
    with temporary_rounding(layers, NoRounding):
        for quantizer in quantizers:
            quantizer.enabled = False
        try:
            yield
        finally:
            for quantizer, enabled in zip(quantizers, were_enabled, strict=True):
                quantizer.enabled = enabled


@contextmanager
def cached_weights(layers: Iterable[QuantizedLayer]) -> Iterator[None]:
    """Quantize each layer's weight once on entry, instead of once per frame.

    Gradients are unchanged, since they flow through the cached weight. Use the context for a single
    forward pass: the cache goes stale after an optimizer step or a change of the rounding.
    """
    layers = list(layers)
    for layer in layers:
        weight = layer.rounded_weight()
        # Store a view. If the weight is a Parameter, assigning it directly would register it.
        layer.cached_weight = weight.view_as(weight)
    try:
        yield
    finally:
        for layer in layers:
            layer.cached_weight = None
