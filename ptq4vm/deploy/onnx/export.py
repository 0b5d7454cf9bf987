"""ONNX export of a network as a graph over one frame and its recurrent state."""

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import onnx
import torch
from torch import Tensor, nn

from ptq4vm.deploy.layers.qdq import IntegerLayer
from ptq4vm.deploy.onnx import tensorrt
from ptq4vm.deploy.onnx.any_ratio import AnyRatioFunction
from ptq4vm.deploy.onnx.compilers import QuantNodeLayer, define_quant
from ptq4vm.deploy.onnx.exporters import has_torchscript_exporter, trace_to
from ptq4vm.deploy.onnx.layout import (
    STATE_CODES,
    declare,
    follow_ratio_input,
    make_layout,
    quantize_states,
    store_pixels_as_bytes,
)
from ptq4vm.deploy.onnx.operators import fit_options
from ptq4vm.deploy.onnx.saving import save_graph
from ptq4vm.deploy.passes import exact_kernels, simplify
from ptq4vm.deploy.passes.byte_packing import pack_in_bytes
from ptq4vm.deploy.rewrites import exportable, simplify_graph
from ptq4vm.deploy.targets import require_executable
from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import network_facts, quantized_layers, require_calibrated
from ptq4vm.graph.float_model import without_path
from ptq4vm.matting.runtimes.description import FORMAT_VERSION, Layout, state_names
from ptq4vm.models.base import MattingModel, frame_channels
from ptq4vm.models.rvm_layers import ConvGRU
from ptq4vm.models.weights import weights_checksum
from ptq4vm.settings.export import ExportOptions
from ptq4vm.settings.targets import find_target
from ptq4vm.utils.files import atomic_write
from ptq4vm.video import require_size

_MAX_PIXELS = 2**27
_NOT_EXPRESSIBLE = (
    torch.onnx.OnnxExporterError,
    onnx.checker.ValidationError,
    onnx.shape_inference.InferenceError,
)


def export_onnx(
    network: MattingModel,
    height: int,
    width: int,
    path: str | Path,
    options: ExportOptions = ExportOptions(),  # noqa: B008  (frozen)
    source: str = "",
) -> Path:
    """Export a float or quantized network as an ONNX graph over one frame.

    Inputs are ``src`` (B, 3, height, width), RGB in [0, 1], with the mask as fourth channel of a
    network that takes one, and the recurrent states ``r1i``, ``r2i``, ... with the shapes of
    :meth:`MattingModel.initial_state`. Outputs are ``fgr`` (B, 3, height, width), ``pha`` (B, 1,
    height, width) and the new states ``r1o``, ``r2o``, ... The options can change them, see
    :class:`~ptq4vm.deploy.onnx.layout.Layout`. A per-frame network has no states. BatchNorm is
    folded, and the downsample ratio is constant except in layout ``rvm``.
    Layers of a quantized network are exported in QDQ format: QuantizeLinear and DequantizeLinear
    around the activations and DequantizeLinear behind the integer weights; γ, β and learned
    rounding are folded into the codes. For OpenVINO and ONNX Runtime, codes of up to 4 bits are
    stored two in a byte. For targets ``qonnx`` and ``aimet`` the layers are float layers
    with Quant nodes, which :func:`ptq4vm.deploy.export` turns into encodings for ``aimet``.

    Args:
        network: network in evaluation mode; it isn't modified.
        height: frame height in pixels.
        width: frame width in pixels.
        path: file to write, atomically; parent folders are created.
        options: target, opset and storage.
        source: as for :func:`ptq4vm.export`.

    Returns:
        ``path``.

    Raises:
        PTQ4VMError: the network isn't calibrated, the target doesn't execute it, the size isn't
            supported, ONNX can't express an operation, or the file can't be written.
    """
    path = Path(path)
    require_exportable(network, height, width, options)
    options = fit_options(options, network)
    scale = _state_scale(network, options)
    is_runtime = find_target(options.graph_target).is_runtime
    body = exportable(network, IntegerLayer if is_runtime else QuantNodeLayer, options.graph_target)
    example, layout = signature(body, height, width, options)
    description = describe(network, body, height, width, options, layout) | {"state_scale": scale}
    if source:
        description["source"] = source
    with explaining_exporter(options.graph_opset), atomic_write(path) as temporary:
        if layout.short_start:
            _trace_any_ratio(temporary, body, layout, options)
        else:
            names = layout.inputs[: len(example)]
            function = FrameFunction(body, layout)
            trace_to(temporary, function, example, names, layout.outputs, options)
        model = onnx.load(temporary)
        declare(model, layout, example, options.dynamic_size)
        if layout.short_start:
            follow_ratio_input(model)
            options = replace(options, dynamic_size=True)
        finish_graph(model, temporary, options, description)
    return path


def finish_graph(
    model: onnx.ModelProto, path: Path, options: ExportOptions, description: dict[str, Any]
) -> None:
    """Simplify a traced graph, store its tensors as the target needs them, and save it."""
    target = options.graph_target
    is_for_cpu = target in ("openvino", "onnxruntime")
    simplify_graph(model, options)
    if is_for_cpu:
        exact_kernels.store_activations_unsigned(model)
    if options.stateful:  # only other programs open it, and they don't check the CPU
        exact_kernels.store_saturating_weights_as_floats(model)
    if options.state_bits == 8:
        names = state_names(description["layout"]["states"])
        quantize_states(model, names, description["state_scale"])
    if options.frame_bits == 8:
        store_pixels_as_bytes(model, move_bytes=target != "tensorrt")
    if options.pack:
        simplify.pack_four_bits(model)
    if target == "tensorrt":
        tensorrt.require_operators(model)
        simplify.store_biases_as_floats(model)
    simplify.drop_unread(model)
    simplify.share_weights(model)
    if is_for_cpu:
        pack_in_bytes(model)
    if not find_target(target).is_runtime:
        define_quant(model)
    save_graph(model, path, description)


@contextmanager
def explaining_exporter(opset: int) -> Iterator[None]:
    """Turn the error about an operation that ONNX can't express into a PTQ4VMError."""
    try:
        yield
    except _NOT_EXPRESSIBLE as error:
        raise PTQ4VMError(
            f"ONNX opset {opset} can't express this model: {error}. Replace the operation in the "
            "network, or try `ptq4vm export --size HxW` with an --opset that has it."
        ) from error


def _trace_any_ratio(
    path: Path, body: MattingModel, layout: Layout, options: ExportOptions
) -> None:
    """Write the graph of RVM with a working size, and states that may begin as a single zero."""
    for module in body.modules():
        if isinstance(module, ConvGRU):
            module.register_forward_pre_hook(_expand_state)
    function = AnyRatioFunction(body)
    src, *states = function.example(options.batch)
    constant: tuple[str, ...] = ()
    if not has_torchscript_exporter():
        # The other exporter would drop the expansion of a state that has its size already.
        states[: layout.states] = [torch.zeros(1, 1, 1, 1) for _ in range(layout.states)]
        constant, _ = state_names(layout.states)
    options = replace(options, dynamic_size=True)
    trace_to(path, function, (src, *states), *function.names(layout), options, constant)


def require_batch_size(batch: int, height: int, width: int) -> None:
    """Raise a PTQ4VMError if the frames of a batch are too large to export."""
    require_size(height, width)
    if batch * height * width > _MAX_PIXELS:
        raise PTQ4VMError(
            f"A batch of {batch} at {height}x{width} has more than {_MAX_PIXELS:,} pixels. Choose "
            f"a smaller --size{' or --batch' if batch > 1 else ''}."
        )


def require_exportable(
    network: MattingModel, height: int, width: int, options: ExportOptions
) -> None:
    """Check the arguments of :func:`export_onnx`, without exporting.

    Raises:
        PTQ4VMError: the network isn't calibrated, its weights aren't fixed, the target doesn't
            execute it, or the size isn't supported, by the network or by the layout.
    """
    require_batch_size(options.batch, height, width)
    if not isinstance(network, MattingModel):
        raise PTQ4VMError(
            f"{type(network).__name__} is already exported. Give the model's weights or checkpoint."
        )
    require_calibrated(network)
    for name, layer in quantized_layers(network).items():
        if not layer.weight_quantizer.fixed or layer.affine is not None:
            raise PTQ4VMError(
                f"The weights of {name} aren't final. Let the fit run to the end, or call fix_() "
                "and absorb_affine_() of each of quantized_layers(network)."
            )
    _state_scale(network, options)
    signature(network, height, width, options)
    if not options.simulate:
        require_executable(network, find_target(options.graph_target))
    elif options.graph_target == "tensorrt":
        tensorrt.require_symmetric_grids(network)


def _state_scale(network: MattingModel, options: ExportOptions) -> float | None:
    """Return the scale of 8-bit states, or None for 32 bits."""
    if options.state_bits == 32:
        return None
    if network.state_bound is None:
        raise PTQ4VMError(
            f"{network.name} has no state_bound, which 8-bit states need. Leave state_bits out."
        )
    return network.state_bound / STATE_CODES


def describe(
    network: MattingModel,
    body: MattingModel,
    height: int,
    width: int,
    options: ExportOptions,
    layout: Layout,
) -> dict[str, Any]:
    """Return the description stored in the file, as plain JSON values.

    ``body`` is the :func:`exportable` form of the network.
    """
    facts = network_facts(network, height, width)._asdict()
    if body.qconfig is not None:  # the export may have added output grids
        facts["placement"] = body.qconfig.placement
    optional: dict[str, Any] = {}
    if options.dynamic_size and (states := state_strides(network)) is not None:
        optional["states"] = states
        if network.working_multiple is not None:
            optional["working_multiple"] = network.working_multiple
    if network.mask is not None:
        optional["mask"] = network.mask
    return (
        optional
        | {
            "format_version": FORMAT_VERSION - 1 if network.mask is None else FORMAT_VERSION,
            "network": network.name,
            "model": weights_checksum(network),
            "float_model": without_path(network.float_model),
            "downsample_ratio": network.downsample_ratio,
            "arguments": dict(network.arguments),
            "target": options.graph_target,
            "layout": asdict(layout),
            "size": None if options.dynamic_size else [height, width],
            "safe_in_16_bits": True,
        }
        | {key: facts[key] for key in ("bits", "placement", "bit_operations", "effective_flops")}
    )


def state_strides(network: MattingModel) -> list[tuple[int, int]] | None:
    """Return channels and stride of each state; None if the network takes only one frame size."""
    network = copy.copy(network)
    if network.working_multiple is not None:
        network.downsample_ratio = 1.0
    shapes = compare_state_shapes(network)
    if shapes is None:
        return None
    large, odd = shapes
    strides = [(channels, 512 // height) for channels, height, _ in large]
    sides = [-(-330 // stride) for _, stride in strides]
    return strides if sides == [width for _, _, width in odd] else None


def compare_state_shapes(
    network: MattingModel,
) -> tuple[list[tuple[int, ...]], list[tuple[int, ...]]] | None:
    """Return the shapes of the states, (C, h, w), for square frames of 512 and of 330 pixels.

    None if the network takes only one frame size.
    """
    frames = (torch.zeros(1, frame_channels(network), side, side) for side in (512, 330))
    try:
        large, odd = map(network.initial_state, frames)
    except PTQ4VMError:  # it is traced for another size
        return None
    return [tuple(state.shape[1:]) for state in large], [tuple(state.shape[1:]) for state in odd]


def signature(
    network: MattingModel, height: int, width: int, options: ExportOptions
) -> tuple[tuple[Tensor, ...], Layout]:
    """Return zeros for the network's frame and states, and the names they have in the graph."""
    src = torch.zeros(options.batch, frame_channels(network), height, width)
    example = (src, *network.initial_state(src))
    layout = make_layout(options.layout, options.graph_outputs, network, example)
    return example, replace(layout, frame_bits=options.frame_bits)


class FrameFunction(nn.Module):
    """Frame function of a network with only tensors as arguments and results, for tracing."""

    def __init__(self, network: MattingModel, layout: Layout) -> None:
        super().__init__()
        self.network = network
        self.layout = layout

    def forward(self, src: Tensor, *state: Tensor) -> tuple[Tensor, ...]:
        """Return the layout's mattes and the new state of one frame."""
        output = self.network.forward_frame(src, state)
        mattes = [getattr(output, name) for name in self.layout.mattes]
        return (*mattes, *output.state)


def _expand_state(module: nn.Module, inputs: tuple[Tensor, Tensor]) -> tuple[Tensor, Tensor]:
    """Expand the state of a :class:`ConvGRU`, which may be a single zero, to the features' size."""
    x, state = inputs
    return x, state.expand_as(x)
