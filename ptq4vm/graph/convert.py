"""Conversion of a float network to a quantizable one, and measurement of its size and compute."""

import copy
import warnings
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Any, cast

import torch
from torch import Tensor, nn

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph.trace import TracedLayer, example_frame, is_constant_norm, on_meta_device, trace
from ptq4vm.models.base import MattingModel
from ptq4vm.models.rvm import RobustVideoMatting
from ptq4vm.models.tracing.frame_graph import LAYERS
from ptq4vm.models.tracing.network import ModuleNetwork
from ptq4vm.quantizers import (
    QConfig,
    QuantizedConv2d,
    QuantizedLayer,
    QuantizedLinear,
    QuantSpec,
    activation_quantizers,
    observing,
)
from ptq4vm.settings.qconfig import parse_bits
from ptq4vm.types import FrameModel, NetworkFacts


def quantize_network[Network: MattingModel](
    network: Network,
    qconfig: QConfig,
    outputs: Collection[str] | None = None,
    *,
    search_later: bool = False,
) -> Network:
    """Return a copy of a float network with BatchNorm folded and quantizable layers.

    Convolutions and linear layers are replaced; a warning names other layers with weights, such as
    transposed convolutions. The first and last *executed* quantizable layers use
    ``qconfig.first_last_bits``. By default the refiner stays float, so the last one is the
    projection that emits alpha at every downsample_ratio.

    Args:
        network: Float network.
        qconfig: Quantization configuration.
        outputs: With placement full, the layers whose outputs are quantized, as recorded in a
            checkpoint. By default, all layers that benefit from it.
        search_later: Give the weights min-max ranges instead of searching for the best ones. The
            caller searches once the network is on its device.

    Raises:
        PTQ4VMError: A key of ``layer_bits`` matches no quantized layer; ``ignored_modules`` names
            an unknown module; an attention module or a layer that overrides ``forward`` would be
            quantized; no layer is left to quantize; layers share an activation module that
            placement would fuse; or an unsigned grid would get negative values.

    Example:
        >>> from ptq4vm import QConfig
        >>> from ptq4vm.graph import quantize_network, quantized_layers
        >>> from ptq4vm.models import create_model
        >>> network = create_model("rvm_mobilenetv3")  # random weights
        >>> quantized = quantize_network(network, QConfig("W4A8", range_method="minmax"))
        >>> layer = quantized_layers(quantized)["aspp.aspp1.0"]
        >>> layer.weight_quantizer.spec.bits, layer.activation_spec.bits
        (4, 8)
    """
    network = copy.deepcopy(network).eval().requires_grad_(False)
    fold_batch_norm_(network)
    _require_convertible(network, qconfig)
    layers = _layers_to_quantize(network, qconfig)
    if outputs is None:  # Otherwise a checkpoint is being loaded, and the user was already warned.
        _warn_of_float_layers(network, qconfig)
        layers = _without_shared_weights(layers)
    qconfig = replace(qconfig, layer_bits=qconfig.bits_by_layer([layer.name for layer in layers]))
    # Use execution order: RVM defines project_seg after project_mat, but never runs it.
    edges = {layers[0].name, layers[-1].name}
    inner = [layer.name for layer in layers if layer.name not in edges]
    qconfig = qconfig.with_small_layers(
        {name: network.get_parameter(f"{name}.weight").numel() for name in inner}
    )
    fused_activations = _fused_activations(network, layers, qconfig)
    # Grids of the layer outputs that reach the next layer already quantized.
    output_specs: dict[str | None, QuantSpec] = {}
    for layer in layers:
        activation: nn.Module | None = None
        if layer.name in fused_activations:
            activation = network.get_submodule(fused_activations[layer.name])
            # The activation is now fused into the layer, so it must not run a second time.
            network.set_submodule(fused_activations[layer.name], nn.Identity())
        plain: Any = network.get_submodule(layer.name)
        linear = isinstance(plain, nn.Linear)
        depthwise = not linear and plain.groups == plain.in_channels == plain.out_channels > 1
        weight_spec, activation_spec = qconfig.specs(
            layer.name, edge=layer.name in edges, depthwise=depthwise
        )
        source: Any = None
        quantize_input = qconfig.placement != "paper"
        quantize_output = qconfig.placement == "paper"
        if qconfig.placement == "full":
            # An input that is already quantized needs no second quantizer. Outputs stay float in
            # three cases. After global pooling, integer compute saves little. In the first layer,
            # the channel ranges differ the most. In the last layer, alpha needs more than 256
            # levels.
            quantize_input = output_specs.get(layer.source) != activation_spec
            worthwhile = not layer.pooled and layer.name not in edges
            quantize_output = worthwhile if outputs is None else layer.name in outputs
            if not quantize_input and layer.source is not None:
                source = network.get_submodule(layer.source).output_quantizer
        if quantize_output and (layer.activation is None or layer.name in fused_activations):
            output_specs[layer.name] = activation_spec
        kind = QuantizedLinear if linear else QuantizedConv2d
        is_postponed = search_later and weight_spec.range_method == "mse"
        quantized = kind(
            plain,
            replace(weight_spec, range_method="minmax") if is_postponed else weight_spec,
            activation_spec,
            quantize_input=quantize_input,
            quantize_output=quantize_output,
            activation=activation,
            source=source,
        )
        quantized.weight_quantizer.spec = weight_spec
        quantized.is_pooled = layer.pooled
        quantized.enough_sequences = _enough_sequences(network)
        network.set_submodule(layer.name, quantized)
    network.qconfig = qconfig.chosen()
    if outputs is None:
        _require_signs(network, qconfig)
    return network


@torch.no_grad()
def _require_signs(network: MattingModel, qconfig: QConfig) -> None:
    """Refuse unsigned grids for negative weights, or for negative activations of a noise frame."""
    for name, layer in quantized_layers(network).items():
        if layer.weight_quantizer.spec.grid == "unsigned" and layer.weight.min() < 0:
            raise PTQ4VMError(
                f"weight_grid unsigned can't represent the negative weights of {name}. Choose "
                "affine or symmetric."
            )
    if qconfig.activation_grid == "unsigned":
        trial = copy.deepcopy(network)
        grey = example_frame(trial)
        noise = torch.rand(1, 2, *grey.shape[1:], generator=torch.Generator().manual_seed(0))
        with observing(activation_quantizers(trial)):  # The observers check the signs.
            trial.unroll(noise.to(grey))


def _enough_sequences(network: MattingModel) -> int:
    """Return the number of calibration sequences below which input scales get extra headroom."""
    if isinstance(network, RobustVideoMatting):
        return 1  # Input scaling was tuned on RVM.
    # For other classes, 8 leaves the shipped fits unaffected: they use at least 8 sequences.
    return 16 if isinstance(network, ModuleNetwork) else 8


def fold_batch_norm_(network: MattingModel) -> MattingModel:
    """Fold BatchNorm, in eval mode, into the preceding convolution, in place and losslessly.

    A BatchNorm without such a convolution, as in DenseNet, becomes a ``FrozenBatchNorm2d``. A
    BatchNorm subclass that overrides ``forward`` is kept. Pairs are found by tracing. The refiner
    doesn't run at downsample_ratio 1.0, so the network is also traced at 0.5.
    """
    norms: dict[str, Any] = {
        name: module for name, module in network.named_modules() if is_constant_norm(module)
    }
    if not norms:
        return network
    layers: dict[str | None, set[str]] = {}
    previous_ratio = network.downsample_ratio
    for ratio in {previous_ratio, network.fixed_ratio or 0.5}:
        network.downsample_ratio = ratio
        try:
            for layer in trace(network, example_frame(network)):
                layers.setdefault(layer.batch_norm, set()).add(layer.name)
        finally:
            network.downsample_ratio = previous_ratio
    replacements: dict[nn.Module, nn.Module] = {}
    for name, norm in norms.items():
        for layer_name in layers.get(name, ()):
            _fold(network.get_submodule(layer_name), norm)  # type: ignore[arg-type]
        replacements[norm] = nn.Identity() if name in layers else _constant(norm)
    for name, module in [*network.named_modules(remove_duplicate=False)]:
        if module in replacements:
            network.set_submodule(name, replacements[module])
    return network


def _constant(norm: nn.BatchNorm2d) -> nn.Module:
    from torchvision.ops import FrozenBatchNorm2d

    constant = FrozenBatchNorm2d(norm.num_features, norm.eps)
    constant.load_state_dict(norm.state_dict(), strict=False)  # γ and β may be missing
    return constant.to(norm.running_mean)  # type: ignore[arg-type]


@torch.no_grad()
def _fold(conv: nn.Conv2d, norm: nn.BatchNorm2d) -> None:
    def exact(value: Any) -> Tensor:
        # Use float64, since dividing by a small standard deviation loses precision in float32. Use
        # the CPU, since Apple GPUs don't support float64.
        return value.cpu().double()  # type: ignore[no-any-return]

    # y = γ (W x + b - μ) / σ + β = (γ/σ) W x + (γ/σ) (b - μ) + β
    gamma = exact(norm.weight) if norm.affine else 1.0
    beta = exact(norm.bias) if norm.affine else 0.0
    scale = gamma / (exact(norm.running_var) + norm.eps).sqrt()
    bias = 0.0 if conv.bias is None else exact(conv.bias)
    shift = beta + (bias - exact(norm.running_mean)) * scale
    if isinstance(conv.weight, nn.Parameter):
        conv.weight = copy.deepcopy(conv.weight)  # another layer may share it
    conv.weight.copy_(exact(conv.weight) * scale.reshape(-1, 1, 1, 1))
    conv.bias = nn.Parameter(shift.to(conv.weight), requires_grad=conv.weight.requires_grad)


def _require_convertible(network: MattingModel, qconfig: QConfig) -> None:
    qconfig.require_used()
    names = {name for name, _ in network.named_modules()}
    for name in qconfig.ignored_modules:
        if name not in names and name != "refiner":
            raise PTQ4VMError(f"{network.name} has no module {name!r}. Correct ignored_modules.")
    for name, module in network.named_modules():
        if isinstance(module, nn.MultiheadAttention) and not qconfig.is_float(name):
            raise PTQ4VMError(
                f"nn.MultiheadAttention in {name!r} can't be quantized, because its projections "
                "aren't separate layers. Build it from nn.Linear, or add its name to "
                "ignored_modules."
            )


def _without_shared_weights(layers: Sequence[TracedLayer]) -> list[TracedLayer]:
    """Exclude layers whose weights other operations read, because calibration rescales weights."""
    names = ", ".join(layer.name for layer in layers if layer.lends_weights)
    others = [layer for layer in layers if not layer.lends_weights]
    problem = f"These layers stay in float, because other operations read their weights: {names}."
    if not others:
        raise PTQ4VMError(f"{problem} No layer is left. Give those operations their own weights.")
    if names:
        advice = "To hide this warning, add the names to ignored_modules."
        warnings.warn(f"{problem} {advice}", stacklevel=3)
    return others


def _layers_to_quantize(network: MattingModel, qconfig: QConfig) -> list[TracedLayer]:
    """Return the executed layers outside of ``ignored_modules``, in order."""
    traced = trace(network, example_frame(network))
    layers = [layer for layer in traced if not qconfig.is_float(layer.name)]
    if not layers:
        raise PTQ4VMError(
            f"ignored_modules covers all of {network.name}, so no layer is left to quantize. "
            "Remove some names from it."
        )
    for layer in layers:
        if not layer.plain:
            class_name = type(network.get_submodule(layer.name)).__name__
            raise PTQ4VMError(
                f"{layer.name!r} can't be quantized, because its class {class_name} has its own "
                "forward. Move that code out of the layer, or add its name to ignored_modules."
            )
        module = network.get_submodule(layer.name)
        if not isinstance(module, nn.Conv2d):
            continue
        if module.padding_mode != "zeros" or isinstance(module.padding, str):
            raise PTQ4VMError(
                f"{layer.name!r} has padding={module.padding!r} ({module.padding_mode}), but only "
                "a number of zeros can be quantized. Pad before the convolution, use from_module, "
                "or add its name to ignored_modules."
            )
    return layers


def _warn_of_float_layers(network: MattingModel, qconfig: QConfig) -> None:
    """Warn about unsupported layers with weights that aren't listed in ``ignored_modules``."""
    names = []
    for name, module in network.named_modules():
        if isinstance(module, LAYERS) or qconfig.is_float(name):
            continue
        parameters = module.named_parameters(recurse=False)
        # Skip norms, whose weights are 1D. Match by prefix for recurrent layers (weight_ih_l0).
        if any(key.startswith("weight") and weight.dim() > 1 for key, weight in parameters):
            names.append(f"{name} ({type(module).__name__})")
    if names:
        warnings.warn(
            "Only nn.Conv2d and nn.Linear are quantized. These layers stay in float: "
            f"{', '.join(names)}. This costs no accuracy, and `ptq4vm export` prints the share of "
            "the multiplications in float. To hide this warning, add the names to ignored_modules.",
            stacklevel=3,
        )


def _fused_activations(
    network: MattingModel, layers: Sequence[TracedLayer], qconfig: QConfig
) -> dict[str, str]:
    """Map each layer name to the name of the activation module that is fused into the layer."""
    # With placement full only ReLU is fused, as in integer kernels.
    kinds = {"paper": nn.Module, "full": nn.ReLU}.get(qconfig.placement, ())
    activations = {
        layer.name: layer.activation
        for layer in layers
        if layer.activation and isinstance(network.get_submodule(layer.activation), kinds)
    }
    if len(set(activations.values())) < len(activations):
        raise PTQ4VMError(
            f"Several layers of {network.name} share one activation module. Give each layer its "
            "own, or choose placement deploy."
        )
    return activations


def quantized_layers(module: nn.Module) -> dict[str, QuantizedLayer]:
    """Return the quantized layers by name, in order of definition."""
    return {
        name: child for name, child in module.named_modules() if isinstance(child, QuantizedLayer)
    }


def layer_bits(layer: QuantizedLayer) -> str:
    """Return the bits of a quantized layer, e.g. ``W4A8``."""
    return f"W{layer.weight_quantizer.spec.bits}A{layer.activation_spec.bits}"


def describe_bits(network: MattingModel) -> str:
    """Return a log line with the number of layers of each bit width, and the float modules."""
    counts = Counter(map(layer_bits, quantized_layers(network).values()))
    line = "layers      " + ", ".join(f"{count} at {bits}" for bits, count in counts.most_common())
    if in_float := _left_in_float(network.qconfig):
        line += f"; in float: {', '.join(in_float)}"
    return line


@dataclass(frozen=True)
class NetworkCost:
    """Size and compute of a network at one frame size."""

    size_mb: float
    """Stored weights, biases and scales, in 10^6 bytes.

    Weights are counted at their bit width, and everything else as float32.
    """
    bit_operations: float
    """Σ MACs x weight bits x activation bits of one frame, in 10^9."""
    effective_flops: float
    """Σ MACs x 2 W A / (W + A) / 32 per frame, in 10^9, for W weight and A activation bits.

    This is the definition of arXiv 2506.10840. For a float network, it equals the MACs.
    """
    macs: float
    """Multiply-accumulates of one frame, in 10^9."""
    weight_bits: float
    """Mean bits per weight of the quantized layers and of those in ``ignored_modules``."""
    activation_bits: float
    """Mean activation bits, weighted by MACs, of the quantized layers; 32 if there are none."""
    inner_bits: frozenset[tuple[int, int]]
    """Weight and activation bits that occur between the first and the last quantized layer."""
    float_layers: int = 0
    """Number of executed layers in ``ignored_modules``, without the refiner."""


def bits_label(qconfig: QConfig, cost: NetworkCost) -> str:
    """Return the bits as a label, e.g. ``W4A4``.

    If layers besides the first and the last have other bits, it is ``W4A8 mixed (4.5
    bits/weight)``. The mean of the activations follows if they differ too. Float layers are
    counted: ``W8A8 (9 layers in float)``.
    """
    usual = parse_bits(qconfig.bits)
    others = cost.inner_bits - {usual}
    label, details = qconfig.bits, []
    if others:
        label += " mixed"
        details.append(f"{cost.weight_bits:.1f} bits/weight")
    if any(activation_bits != usual[1] for _, activation_bits in others):
        details.append(f"A{cost.activation_bits:.1f}")
    if count := cost.float_layers:
        details.append(f"{count} {'layer' if count == 1 else 'layers'} in float")
    return f"{label} ({', '.join(details)})" if details else label


def _left_in_float(qconfig: QConfig) -> tuple[str, ...]:
    """Return the ignored modules except the refiner, which the export quantizes."""
    return tuple(name for name in qconfig.ignored_modules if name != "refiner")


def network_cost(network: MattingModel, height: int, width: int) -> NetworkCost:
    """Return size and compute of a float (32 bits) or quantized network at a frame size.

    Example:
        >>> from ptq4vm.graph import network_cost
        >>> from ptq4vm.models import create_model
        >>> cost = network_cost(create_model("rvm_mobilenetv3"), 288, 512)
        >>> round(cost.macs, 1), cost.weight_bits
        (4.5, 32.0)
    """
    size = 0  # in bits
    layers = []
    weights: Counter[int] = Counter()  # how many have each bit width
    in_float = _left_in_float(network.qconfig or QConfig())
    float_layers = 0
    traced = on_meta_device(
        lambda shapes: trace(shapes, example_frame(shapes, height, width)), network
    )
    for layer in traced:
        module: Any = network.get_submodule(layer.name)
        weight_bits = 32
        activation_bits = 32
        if isinstance(module, QuantizedLayer):
            weight_bits = module.weight_quantizer.spec.bits
            activation_bits = module.activation_spec.bits
            size += 32 * module.weight_quantizer.scale.numel()
            for quantizer in module.activation_quantizers:
                size += 32 * 2 * quantizer.scale.numel()  # a scale and a zero point
        is_ignored = any(f"{layer.name}.".startswith(f"{name}.") for name in in_float)
        float_layers += is_ignored
        if weight_bits < 32 or is_ignored:
            weights[weight_bits] += module.weight.numel()
        size += weight_bits * module.weight.numel()
        if module.bias is not None:
            size += 32 * module.bias.numel()
        layers.append((layer.macs, weight_bits, activation_bits))
    quantized = [(macs, w, a) for macs, w, a in layers if w < 32]
    if not quantized:
        quantized = [(1, 32, 32)]
    quantized_macs = sum(macs for macs, _, _ in quantized)
    return NetworkCost(
        size_mb=size / 8e6,
        bit_operations=sum(macs * w * a for macs, w, a in layers) / 1e9,
        effective_flops=sum(macs * 2 * w * a / (w + a) for macs, w, a in layers) / 32e9,
        macs=sum(macs for macs, _, _ in layers) / 1e9,
        weight_bits=fmean(weights, weights.values()) if weights else 32.0,
        activation_bits=sum(macs * a for macs, _, a in quantized) / quantized_macs,
        inner_bits=frozenset((w, a) for _, w, a in quantized[1:-1]),
        float_layers=float_layers,
    )


def network_facts(network: FrameModel, height: int, width: int) -> NetworkFacts:
    """Return a network's metadata. Exported models store it; for others it is measured."""
    if network.facts is not None:
        return network.facts
    torch_network = cast(MattingModel, network)  # Only PyTorch models have no stored metadata.
    cost = network_cost(torch_network, height, width)
    qconfig: QConfig | None = torch_network.qconfig
    bits = "W32A32" if qconfig is None else bits_label(qconfig, cost)
    placement = "" if qconfig is None else qconfig.placement
    return NetworkFacts(
        bits=bits,
        placement=placement,
        runtime="torch",
        layers="",
        size_mb=cost.size_mb,
        bit_operations=cost.bit_operations,
        effective_flops=cost.effective_flops,
    )
