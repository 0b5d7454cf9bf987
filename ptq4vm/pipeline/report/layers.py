"""Properties and signal-to-noise ratios of the layers of a quantized network."""

import copy
import math
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ptq4vm.graph import block_layers, fold_batch_norm_, partition, quantized_layers, trace
from ptq4vm.graph.blocks import slim_layers
from ptq4vm.graph.trace import example_frame, layers_after_choice
from ptq4vm.models.base import MattingModel
from ptq4vm.quantizers import QuantizedLayer


class Layer(NamedTuple):
    """Convolution or linear layer and its quantization."""

    name: str
    block: str
    weight_bits: int
    activation_bits: int
    share: float
    """Share of all multiply-accumulates."""
    grids: str
    """Quantized tensors of the layer, as text."""

    @property
    def bits(self) -> str:
        """``W4A8``, for example, or ``float``."""
        return "float" if self.weight_bits == 32 else f"W{self.weight_bits}A{self.activation_bits}"


class Signal(NamedTuple):
    """Signal-to-quantization-noise ratios of a layer in dB; None without noise or signal."""

    weights: float | None
    """Ratio of the weights."""
    output: float | None
    """Ratio of the output in the quantized network, including noise from preceding layers."""


def describe_layers(network: MattingModel, height: int, width: int) -> list[Layer]:
    """Describe convolutions and linear layers in order of execution, for frames of this size."""
    traced = trace(network, example_frame(network, height, width))
    total = sum(layer.macs for layer in traced)
    block_names: dict[str, str] = {}  # by module
    for block in partition(network):
        block_names |= dict.fromkeys(block.modules, block.name)
    layers = []
    for layer in traced:
        module = network.get_submodule(layer.name)
        weight_bits = activation_bits = 32
        if isinstance(module, QuantizedLayer):
            weight_bits = module.weight_quantizer.spec.bits
            activation_bits = module.activation_spec.bits
        block_name = ""
        for parent, name in block_names.items():
            if f"{layer.name}.".startswith(f"{parent}."):
                block_name = name
                break
        layers.append(
            Layer(
                name=layer.name,
                block=block_name,
                weight_bits=weight_bits,
                activation_bits=activation_bits,
                share=layer.macs / total,
                grids=_grids(module),
            )
        )
    return layers


def learned_blocks(network: MattingModel) -> list[str]:
    """Return the names of the blocks of block reconstruction, in its order."""
    return [block.name for block in partition(network) if block_layers(network, block)]


def _grids(module: nn.Module) -> str:
    if not isinstance(module, QuantizedLayer):
        return ""
    grids = ["weight"]
    if module.input_quantizer is not None:
        grids.append("input by channel" if module.input_quantizer.scale.numel() > 1 else "input")
    if module.output_quantizer is not None:
        function = module.activation
        grids.append("output" if function is None else f"output behind {type(function).__name__}")
    return ", ".join(grids)


@torch.inference_mode()
def measure_signal(teacher: MattingModel, network: MattingModel, src: Tensor) -> dict[str, Signal]:
    """Compare each quantized layer with its float twin while both networks process the same frames.

    Args:
        teacher: float network; it isn't modified.
        network: quantized network.
        src: successive frames (T, 3, H, W) on the networks' device, RGB in [0, 1].

    Returns:
        Signal-to-quantization-noise ratios by layer name; None for layers whose scale is not known,
        as with an unknown γ, and for the narrower ones of a slim model.
        Layers that read chosen pixels have none for their output.
    """
    twin = fold_batch_norm_(copy.deepcopy(teacher))
    slim = slim_layers(network, teacher)
    layers = quantized_layers(network)
    layers = {name: layer for name, layer in layers.items() if name not in slim}
    twin_state = twin.initial_state(src[:1])
    state = network.initial_state(src[:1])
    signal_power = dict.fromkeys(layers, 0.0)
    noise_power = dict.fromkeys(layers, 0.0)
    unaligned = layers_after_choice(twin)
    compared = {name: layer for name, layer in layers.items() if name not in unaligned}
    for frame in src[:, None]:
        with _outputs(twin, compared) as float_outputs, _outputs(network, compared) as outputs:
            twin_state = twin.forward_frame(frame, twin_state).state
            state = network.forward_frame(frame, state).state
        for name, layer in compared.items():
            for signal, output in zip(float_outputs[name], outputs[name], strict=True):
                # The quantized layer may include the activation function that follows it.
                if layer.activation is not None:
                    signal = layer.activation(signal)
                signal_power[name] += float(signal.double().square().sum())
                noise_power[name] += float((output - signal).double().square().sum())

    ratios = dict.fromkeys(slim, Signal(None, None))
    for name, layer in layers.items():
        weight: Tensor = twin.get_submodule(name).weight  # type: ignore[assignment]
        # Scales of the input and by γ are in the weight on purpose: they are no noise.
        reference = layer.weight_quantizer.reference(layer.scaled_like(weight))
        if reference is None:  # an equalized layer, for one, has another scale on purpose
            ratios[name] = Signal(None, None)
            continue
        noise = layer.weight_quantizer(layer.weight) - reference
        ratios[name] = Signal(
            weights=_decibels(float(reference.square().sum()), float(noise.square().sum())),
            output=_decibels(signal_power[name], noise_power[name]),
        )
    return ratios


@contextmanager
def _outputs(network: MattingModel, names: Any) -> Iterator[dict[str, list[Tensor]]]:
    """Collect the outputs of the named layers inside the context."""
    outputs: dict[str, list[Tensor]] = {name: [] for name in names}

    def keep(name: str, _module: nn.Module, _inputs: object, output: Tensor) -> None:
        outputs[name].append(output.clone())

    with ExitStack() as hooks:
        for name in names:
            layer = network.get_submodule(name)
            hooks.enter_context(layer.register_forward_hook(partial(keep, name)))
        yield outputs


def _decibels(signal: float, noise: float) -> float | None:
    return 10 * math.log10(signal / noise) if signal > 0 and noise > 0 else None
