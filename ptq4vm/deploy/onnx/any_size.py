"""Export for matting: one file for every frame size and downsample ratio."""

from copy import copy
from functools import partial
from pathlib import Path

import onnx
import torch
from torch import Tensor, nn
from torch.nn.functional import interpolate

from ptq4vm.data.masks import with_dummy_mask
from ptq4vm.data.sources.builtin import PORTRAITS, read_bundled
from ptq4vm.deploy.exported import ExportedNetwork
from ptq4vm.deploy.onnx.export import (
    FrameFunction,
    compare_state_shapes,
    describe,
    explaining_exporter,
    finish_graph,
    require_exportable,
    state_strides,
)
from ptq4vm.deploy.onnx.exporters import trace_to
from ptq4vm.deploy.onnx.layout import make_layout
from ptq4vm.deploy.onnx.operators import fit_options
from ptq4vm.deploy.onnx.qdq import IntegerLayer
from ptq4vm.deploy.onnx.rewrites import as_written, exportable
from ptq4vm.deploy.parity import TOLERANCE, require_parity, require_tolerance
from ptq4vm.deploy.passes.few_channels import resize
from ptq4vm.deploy.targets import target_violations
from ptq4vm.matting.cpu import is_arm
from ptq4vm.matting.description import Layout
from ptq4vm.matting.exported_files import is_exported
from ptq4vm.matting.runtimes import is_installed
from ptq4vm.models.base import MattingModel, frame_channels, on_cpu
from ptq4vm.settings.export import ANY_SIZE_TARGETS, ExportOptions, TargetName
from ptq4vm.settings.targets import TARGETS
from ptq4vm.utils.files import atomic_write
from ptq4vm.utils.overwrite import check_output

_RUNTIMES: tuple[TargetName, ...] = ("openvino", "onnxruntime")
"""Runtimes that models are made for, the fastest first."""
_TRACED = (128, 192)
"""Frame size of the trace; at its downsample ratio, no side of a state is 1."""
_TRACED_RATIO = 0.5
_COMPARED = ((288, 384, 0.6), (160, 224, 1.0))
"""Height, width and downsample ratio of the frames on which a model is compared with PyTorch."""


def export_any_size(
    network: MattingModel,
    path: Path,
    target: TargetName | None = None,
    source: str = "",
    tolerance: float = TOLERANCE,
    overwrite: bool = False,
) -> Path:
    """Export a network for frames of any size, and check its mattes against PyTorch's.

    Height, width and downsample ratio are set when :class:`~ptq4vm.matting.ExportedModel` opens
    the file. A network that works at only one ratio or frame size keeps that.

    Args:
        network: float or quantized network; it isn't modified.
        path: file to write.
        target: runtime to write it for; None for the network's own. If that takes no such file, it
            is the fastest that executes the network as integers.
        source: digest of the file of weights that the network was loaded from.
        tolerance: largest mean difference of alpha between PyTorch and the exported model.
        overwrite: replace a file at ``path`` even if it isn't an exported model.

    Returns:
        ``path``.

    Raises:
        ParityError: the mattes differ.
        PTQ4VMError: as for :func:`ptq4vm.deploy.export_onnx`.
    """
    require_tolerance(tolerance)
    check_output(Path(path), overwrite, is_exported)
    network = on_cpu(network)
    target = target or network.target
    if target not in ANY_SIZE_TARGETS:
        target = choose_target(network)
    size = network.example_size if network.working_multiple is None else _TRACED
    state_sizes = _constant_state_sizes(network)
    # Layers that the runtime doesn't execute as integers compute the same in wider arithmetic.
    options = ExportOptions(target, simulate=True, dynamic_size=takes_any_size(network))
    options = fit_options(options, network)
    require_exportable(network, *size, options)
    body = exportable(network, IntegerLayer, options.graph_target)
    if body.working_multiple is not None:
        body.downsample_ratio = _TRACED_RATIO
    with explaining_exporter(options.graph_opset), atomic_write(Path(path)) as temporary:
        layout = _trace(body, size, temporary, options, state_sizes is None)
        description = describe(network, body, *size, options, layout) | {"source": source}
        if network.working_multiple is not None:
            description |= {"any_ratio": True, "refines": network.refines}
        if state_sizes is not None:
            description["state_sizes"] = state_sizes
        finish_graph(onnx.load(temporary), temporary, options, description)
        _compare(network, ExportedNetwork(temporary), options.graph_target, tolerance)
        check_output(Path(path), overwrite, is_exported)
    return Path(path)


def takes_any_size(network: MattingModel) -> bool:
    """Return whether one exported file can take frames of every size."""
    if network.fixed_size is not None:
        return False
    return state_strides(network) is not None or _constant_state_sizes(network) is not None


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


class _AnySizeFunction(nn.Module):
    """Frame function whose last arguments are the size and the scale at which the body works."""

    def __init__(self, network: MattingModel) -> None:
        super().__init__()
        self.network = network

    def forward(self, src: Tensor, *others: Tensor) -> tuple[Tensor, ...]:
        """Return foreground, alpha, their unrefined versions if any, and the new state."""
        *state, working_size, working_scale = others
        downsample = partial(resize, size=working_size, scale=working_scale)
        self.network.downsample = downsample  # type: ignore[method-assign]
        values, new_state = self.network.forward_values(src, tuple(state))
        unrefined = self.network.compose_small(values) if self.network.refines else ()
        return (values["fgr"], values["pha"], *unrefined, *new_state)


def _trace(
    body: MattingModel,
    size: tuple[int, int],
    path: Path,
    options: ExportOptions,
    states_grow: bool = True,
) -> Layout:
    """Write the graph of a network as torch's exporter makes it.

    Sizes of states are constants unless ``states_grow`` with the frame.
    """
    src = torch.zeros(1, frame_channels(body), *size)
    example = [src, *body.initial_state(src)]
    layout = make_layout("ptq4vm", "both", body, example)
    function: nn.Module = FrameFunction(body, layout)
    inputs = list(layout.inputs)
    outputs = list(layout.outputs)
    if body.working_multiple is not None:
        function = _AnySizeFunction(body)
        working = [int(side * _TRACED_RATIO) for side in size]
        example += [torch.tensor(working), torch.full((2,), _TRACED_RATIO)]
        inputs += ["working_size", "working_scale"]
        if body.refines:
            outputs[2:2] = ["fgr_small", "pha_small"]
    constant: list[str] = []
    if not states_grow:
        new_states = layout.outputs[len(layout.mattes) :]
        constant = [*inputs[1:], *new_states]
    trace_to(path, function, tuple(example), inputs, outputs, options, constant)
    return layout


def _compare(
    calibrated: MattingModel, exported: ExportedNetwork, target: str, tolerance: float
) -> None:
    """Compare the exported model's alpha with PyTorch's, on two frames at several sizes.

    One frame comes without a recurrent state, one with it. All others are computed by the same
    arithmetic.

    Raises:
        ParityError: they differ by more than ``tolerance``.
    """
    calibrated = copy(calibrated)  # whose ratio is set
    written = as_written(calibrated, target)
    for height, width, ratio in _COMPARED:
        if exported.fixed_ratio is None:
            for model in (calibrated, written, exported):
                model.downsample_ratio = ratio
        size = exported.size or (height, width)
        frames = with_dummy_mask(written, _moving_portrait(*size))
        require_parity(calibrated, written, exported, frames, tolerance)


def _moving_portrait(height: int, width: int) -> Tensor:
    """Return two frames of a person in front of a moving camera, (2, 3, height, width)."""
    name, bust = next(iter(PORTRAITS["test"].items()))
    picture = read_bundled(name)[bust][None]
    wide = interpolate(picture, (height, width + 1), mode="bilinear")
    first_frame = wide[..., :-1]
    second_frame = wide[..., 1:]
    return torch.cat([first_frame, second_frame])
