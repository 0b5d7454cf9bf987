"""Export for matting: one file for every frame size and downsample ratio."""

from dataclasses import replace
from pathlib import Path

import onnx
from torch import nn

from ptq4vm.deploy.layers.qdq import IntegerLayer
from ptq4vm.deploy.onnx.any_ratio import TRACED_SIZE, AnyRatioFunction
from ptq4vm.deploy.onnx.export import (
    FrameFunction,
    compare_state_shapes,
    describe,
    explaining_exporter,
    finish_graph,
    require_exportable,
    signature,
    state_strides,
)
from ptq4vm.deploy.onnx.exporters import trace_to
from ptq4vm.deploy.onnx.operators import fit_options
from ptq4vm.deploy.rewrites import exportable
from ptq4vm.deploy.targets import target_violations
from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting.runtimes.cpu import is_arm
from ptq4vm.matting.runtimes.description import Layout
from ptq4vm.matting.runtimes.sessions import is_installed
from ptq4vm.models.base import MattingModel
from ptq4vm.settings.export import ExportOptions, TargetName
from ptq4vm.settings.export_target import ADD_SIZE
from ptq4vm.settings.targets import TARGETS

_RUNTIMES: tuple[TargetName, ...] = ("openvino", "onnxruntime")
"""Runtimes that models are made for, the fastest first."""


def write_any_size(network: MattingModel, path: Path, options: ExportOptions, source: str) -> None:
    """Write a network as a graph whose frame size and downsample ratio are set when it is opened.

    A network that works at only one ratio keeps that. The arguments are those of
    :func:`ptq4vm.export`.

    Raises:
        PTQ4VMError: as for :func:`ptq4vm.deploy.export_onnx`; or the network takes only one size.
    """
    if (only := only_size(network)) is not None:
        raise PTQ4VMError(
            f"{network.name} can't have one file for every frame size. {ADD_SIZE} "
            f"{only[0]}x{only[1]}."
        )
    size = network.example_size if network.working_multiple is None else TRACED_SIZE
    state_sizes = _constant_state_sizes(network)
    options = fit_options(replace(options, dynamic_size=True), network)
    require_exportable(network, *size, options)
    body = exportable(network, IntegerLayer, options.graph_target)
    with explaining_exporter(options.graph_opset):
        layout = _trace(body, size, path, options, state_sizes is None)
        description = describe(network, body, *size, options, layout) | {"source": source}
        if network.working_multiple is not None:
            description |= {"any_ratio": True, "refines": network.refines}
        if state_sizes is not None:
            description["state_sizes"] = state_sizes
        finish_graph(onnx.load(path), path, options, description)


def only_size(network: MattingModel) -> tuple[int, int] | None:
    """Return the frame size of a network that can't have one file for every size; else None."""
    if network.fixed_size is not None:
        return network.fixed_size
    if state_strides(network) is None and _constant_state_sizes(network) is None:
        return network.example_size
    return None


def choose_target(network: MattingModel) -> TargetName:
    """Return the fastest installed runtime, preferring one that runs all layers as integers."""
    installed = [name for name in _RUNTIMES if is_installed(name)] or [_RUNTIMES[0]]
    if is_arm():  # where OpenVINO has no integer kernels
        return installed[-1]
    return min(installed, key=lambda name: any(target_violations(network, TARGETS[name])))


def _constant_state_sizes(network: MattingModel) -> list[tuple[int, ...]] | None:
    """Return channels, height and width of states that don't depend on the frame size.

    None if they do, and for networks without a mask, whose format has only states that grow with
    the frame.
    """
    shapes = None if network.mask is None else compare_state_shapes(network)
    if shapes is None:
        return None
    large, odd = shapes
    return large if large and large == odd else None


def _trace(
    body: MattingModel, size: tuple[int, int], path: Path, options: ExportOptions, states_grow: bool
) -> Layout:
    """Write the graph of a network as torch's exporter makes it.

    Sizes of states are constants unless ``states_grow`` with the frame.
    """
    example, layout = signature(body, *size, options)
    function: nn.Module = FrameFunction(body, layout)
    inputs, outputs = list(layout.inputs), list(layout.outputs)
    if body.working_multiple is not None:
        function = any_ratio = AnyRatioFunction(body)
        example = any_ratio.example()
        inputs, outputs = any_ratio.names(layout)
    constant = [] if states_grow else [*inputs[1:], *layout.outputs[len(layout.mattes) :]]
    trace_to(path, function, example, inputs, outputs, options, constant)
    return layout
