"""Output grids for a calibrated network, since ONNX Runtime and XNNPACK need integer outputs.

Their grids have one scale, which would double the error. So each channel is written in units of
its own range. That factor folds into the weight scales, and a float multiplication undoes it.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import quantized_layers
from ptq4vm.graph.readers import sole_readers
from ptq4vm.models.base import MattingModel
from ptq4vm.models.rvm import RobustVideoMatting
from ptq4vm.quantizers import LearnedScaleFakeQuantize, QuantizedLayer, QuantSpec

_HEADROOM = 2.0
"""Factor on the measured ranges, for scenes that calibration hasn't seen. IS-Net needs it.

An output that no single layer reads is rounded twice, and this makes the first rounding coarse.
"""
_RVM_HEADROOM = 1.25
"""RVM clips little, and coarser grids would raise its error by an eighth."""
_LEAST_SHARE = 1e-3
"""Narrowest range of a channel, as a share of the widest in its layer."""
_HIGHEST_CODE = 255
_MATTE_CHANNELS = 4
_FLAT_BEYOND: dict[type, float] = {nn.Sigmoid: 8.0, nn.Tanh: 4.0, nn.Hardsigmoid: 3.0}
"""Functions that are flat beyond a magnitude. One scale is enough for all their channels."""
_FLAT_BELOW: dict[type, float] = {nn.ReLU: 0.0, nn.ReLU6: 0.0, nn.Hardswish: -3.0}


def measured_ranges(network: MattingModel) -> dict[QuantizedLayer, Tensor]:
    """Return the stored ranges of the layers that get an output grid, (2, channels) each.

    The first layer gets none, since rounding there would add half to the error of RVM. Nor do the
    last one and others that may write a matte, since alpha needs more than 256 levels.

    Raises:
        PTQ4VMError: the ranges don't fit the layers.
    """
    layers = quantized_layers(network)
    ranges = {}
    for name, (low, high) in list((network.output_ranges or {}).items())[1:-1]:
        if name not in layers or not len(low) == len(high) == len(layers[name].weight):
            raise PTQ4VMError(f"The stored range of {name} doesn't fit the model. Quantize again.")
        if len(low) > _MATTE_CHANNELS:
            ranges[layers[name]] = torch.tensor([low, high])
    return ranges


@torch.no_grad()
def add_output_grids_(network: MattingModel, ranges: Mapping[QuantizedLayer, Tensor]) -> None:
    """Turn placement ``deploy`` into ``full``, in place. The weights keep their codes.

    Args:
        network: calibrated network on the CPU.
        ranges: :func:`measured_ranges` of the layers that get an output grid, if they have none.
    """
    layers = quantized_layers(network)
    readers = sole_readers(network)
    headroom = _RVM_HEADROOM if isinstance(network, RobustVideoMatting) else _HEADROOM
    modules: dict[str | None, Any] = {None: None, **dict(network.named_modules())}
    rectified = {reader for writer, reader in readers.items() if type(modules[writer]) is nn.ReLU}
    for name, layer in layers.items():
        if layer.input_quantizer is not None and layer.input_quantizer.scale.numel() > 1:
            _share_input_grid_(layer, name in rectified)
    for name, layer in layers.items():
        if layer not in ranges or layer.output_quantizer is not None:
            continue
        reader = modules[readers.get(name)]
        low, high = _needed_range(ranges[layer], headroom, type(reader))
        if type(reader) is nn.ReLU:  # integer kernels apply it for free
            layer.activation = reader
            network.set_submodule(readers[name], nn.Identity())
            reader = modules[readers.get(readers[name])]
        if isinstance(reader, QuantizedLayer) and _can_write_for(layer, reader):
            write_for_(layer, reader)
        elif type(reader) in _FLAT_BEYOND:
            layer.output_quantizer = _fixed_grid(*_fit_grid(low.amin()[None], high.amax()[None]))
        else:
            steps, zero_point = _fit_grid(low, high)
            layer.scale_output_(1 / steps)
            layer.output_scale = layer.for_outputs(steps)
            layer.output_quantizer = _fixed_grid(torch.ones(1), zero_point)
    for name, layer in layers.items():
        # It runs in float anyway, so rounding its input would only add error.
        if layer.output_quantizer is None and layer.input_quantizer is not None:
            network.set_submodule(name, layer.to_float().requires_grad_(False))
    network.qconfig = replace(network.qconfig, placement="full", depthwise_granularity="per_tensor")


def _can_write_for(layer: QuantizedLayer, reader: QuantizedLayer) -> bool:
    """Return whether a layer can compute the codes of its only reader's input."""
    if reader.input_quantizer is None or type(layer) is not type(reader):
        return False
    # A shift can't move in front of a ReLU or of padding.
    return not reader.shifts_input or (layer.activation is None and not any(reader.input_padding))


@torch.no_grad()
def write_for_(layer: QuantizedLayer, reader: Any) -> None:
    """Move the reader's shift, scale and grid into the layer, so that nothing is rounded twice."""
    if reader.shifts_input:
        layer.bias.sub_(reader.input_shift.flatten())
    if reader.scales_input:
        layer.scale_output_(1 / reader.input_scale.flatten())
    grid = reader.input_quantizer
    layer.output_quantizer = grid if layer.activation is None else rectified_grid(grid)
    reader.read_from_(layer.output_quantizer)


def rectified_grid(grid: LearnedScaleFakeQuantize) -> LearnedScaleFakeQuantize:
    """Return a grid with the same steps from 0 on. Kernels apply a ReLU by clipping at code 0."""
    return _fixed_grid(grid.scale, torch.zeros(1))


def _fixed_grid(scale: Tensor, zero_point: Tensor) -> LearnedScaleFakeQuantize:
    """Return an 8-bit grid with one scale and one zero point."""
    grid = LearnedScaleFakeQuantize(QuantSpec(8))
    grid.set_qparams(scale, zero_point)
    return grid.requires_grad_(False)


def _needed_range(measured: Tensor, headroom: float, reader: type) -> tuple[Tensor, Tensor]:
    """Add headroom to a range, and cut off the values that its reader doesn't tell apart."""
    low, high = headroom * measured
    high = high.clamp(min=_LEAST_SHARE * float(measured.abs().max()))
    limit = _FLAT_BEYOND.get(reader, torch.inf)
    return low.clamp(_FLAT_BELOW.get(reader, -limit), 0), high.clamp(max=limit)


def _fit_grid(low: Tensor, high: Tensor) -> tuple[Tensor, Tensor]:
    """Return a step for each channel, (C,), and the shared zero point that makes them finest."""
    zero_points = torch.arange(_HIGHEST_CODE + 1.0)[:, None]
    below = -low / zero_points.clamp(min=1e-3)
    above = high / (_HIGHEST_CODE - zero_points).clamp(min=1e-3)
    steps = torch.maximum(below, above).clamp(min=1e-12)
    best = steps.log().sum(1).argmin()
    return steps[best], zero_points[best]


def _share_input_grid_(layer: Any, is_rectified: bool) -> None:
    """Replace the grids of a depthwise layer's channels by input scales and one grid."""
    grid = layer.input_quantizer
    codes = torch.tensor([[grid.spec.quant_min], [grid.spec.quant_max]])
    low, high = (codes - grid.zero_point.flatten()) * grid.scale.flatten()
    steps, zero_point = _fit_grid(0 * low if is_rectified else low, high)
    layer.input_quantizer = _fixed_grid(torch.ones(1), zero_point)
    layer.input_scale = steps.view(-1, 1, 1)
    layer.input_shift = torch.zeros_like(layer.input_scale)
    layer.scales_input = True
    layer.weight *= layer.for_weight(layer.input_scale)
    layer.weight_quantizer.scale *= layer.for_weight(layer.input_scale)
