"""The rewrites that each target gets, in their order: of the layers, and then of the graph."""

import copy

import onnx

from ptq4vm.deploy.layers.dead_channels import drop_dead_channels_
from ptq4vm.deploy.layers.folded_scales import fold_input_scales_
from ptq4vm.deploy.layers.output_grids import add_output_grids_, measured_ranges
from ptq4vm.deploy.layers.qdq import IntegerLayer
from ptq4vm.deploy.layers.rvm_tail import can_rewrite_tail, rewrite_tail_
from ptq4vm.deploy.layers.tanh import replace_tanh_
from ptq4vm.deploy.layers.tiny_values import zero_tiny_values_
from ptq4vm.deploy.passes import channels_last, fewer_copies, simplify
from ptq4vm.deploy.passes.exact_division import divide_without_remainders
from ptq4vm.deploy.passes.exact_kernels import store_activations_unsigned
from ptq4vm.deploy.targets import gets_output_grids
from ptq4vm.graph import fold_batch_norm_, quantized_layers
from ptq4vm.models.base import MattingModel
from ptq4vm.quantizers import QuantizedConv2d
from ptq4vm.settings.export import ExportOptions
from ptq4vm.settings.targets import find_target


def as_written(network: MattingModel, target: str) -> MattingModel:
    """Return the network that an export for a target computes; ``network`` if it is the same.

    These rewrites round at other points than the calibrated model. All later ones are exact.
    """
    adds_grids = bool(target) and gets_output_grids(network, find_target(target))
    has_fast_tail = can_rewrite_tail(network, target, adds_grids)
    if not adds_grids and not has_fast_tail:
        return network
    written = copy.deepcopy(network).cpu()
    ranges = measured_ranges(written) if adds_grids else {}  # before layers get other names
    if target == "litert":  # which gets linear layers in float
        ranges = {layer: ranges[layer] for layer in ranges if isinstance(layer, QuantizedConv2d)}
    if has_fast_tail:
        rewrite_tail_(written, target)
    if adds_grids:
        add_output_grids_(written, ranges)
    return written


def exportable(
    network: MattingModel, integer_layer: type[IntegerLayer], target: str = ""
) -> MattingModel:
    """Return a copy on the CPU with integer layers, or with BatchNorm folded in a float network.

    With a ``target``, it has the form that is fastest there.
    """
    body = copy.deepcopy(as_written(network, target)).eval().cpu().float()
    fold_input_scales_(body)
    layers = quantized_layers(body)
    for name, layer in layers.items():
        body.set_submodule(name, integer_layer(layer))
    if not layers:
        fold_batch_norm_(body)
    if layers and target == "openvino":
        replace_tanh_(body)
    if target == "onnxruntime":  # its depthwise kernel takes three times as long for other numbers
        drop_dead_channels_(body, multiple=16)
    elif target and find_target(target).is_runtime:
        drop_dead_channels_(body)
    zero_tiny_values_(body)
    return body


def simplify_graph(model: onnx.ModelProto, options: ExportOptions) -> None:
    """Apply the exact transformations that make a graph faster in its runtime, in place."""
    simplify.drop_whole_slices(model)
    simplify.unshare_constants(model)
    simplify.drop_unread_channels(model)
    if options.graph_target == "onnxruntime":
        simplify.align_channels(model)
        simplify.repeat_sums(model)
        store_activations_unsigned(model)  # while each grid's two nodes are neighbours
        simplify.move_codes(model)
        if channels_last.integer_outputs(model):  # float layers have another layout
            channels_last.transpose_joining_maps(model)
            channels_last.repeat_along_rows(model)
            channels_last.average_by_products(model)
    elif options.graph_target == "openvino":
        fewer_copies.split_convolutions(model)
        if options.dynamic_size:
            simplify.keep_zero_biases(model)
            divide_without_remainders(model)
        elif simplify.nodes_of(model, "QuantizeLinear") and not options.stateful:
            fewer_copies.transpose_new_states(model)
