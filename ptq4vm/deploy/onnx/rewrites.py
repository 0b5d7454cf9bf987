"""The rewrites that each target gets, in their order: of the layers, and then of the graph."""

import copy

import onnx

from ptq4vm.deploy.onnx.dead_channels import drop_dead_channels_
from ptq4vm.deploy.onnx.qdq import IntegerLayer
from ptq4vm.deploy.onnx.rvm_tail import with_fast_tail
from ptq4vm.deploy.passes import simplify
from ptq4vm.deploy.passes.folded_scales import fold_input_scales_
from ptq4vm.deploy.passes.splitting import split_convolutions
from ptq4vm.deploy.passes.tiny_values import zero_tiny_values_
from ptq4vm.graph import fold_batch_norm_, quantized_layers
from ptq4vm.models.base import MattingModel
from ptq4vm.settings.export import ExportOptions
from ptq4vm.settings.targets import find_target


def as_written(network: MattingModel, target: str) -> MattingModel:
    """Return the network that an export for a target computes; ``network`` if it is the same.

    These rewrites round at other points than the calibrated model. All later ones are exact.
    """
    return with_fast_tail(network, target)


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
    if target and find_target(target).is_runtime:
        drop_dead_channels_(body)
    zero_tiny_values_(body)
    return body


def simplify_graph(model: onnx.ModelProto, options: ExportOptions) -> None:
    """Apply the exact transformations that make a graph faster in its runtime, in place."""
    simplify.drop_whole_slices(model)
    simplify.unshare_constants(model)
    simplify.drop_unread_channels(model)
    simplify.scale_before_concat(model)
    if options.graph_target == "onnxruntime":
        simplify.align_channels(model)
        simplify.quantize_before_concat(model)
        simplify.quantize_before_pooling(model)
        simplify.repeat_sums(model)
    elif options.graph_target == "openvino":
        split_convolutions(model)
        if options.dynamic_size:
            simplify.keep_zero_biases(model)
