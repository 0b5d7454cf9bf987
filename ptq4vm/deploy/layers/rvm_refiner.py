"""RVM's refiner with integer layers. Calibration leaves it in float, and measures its ranges."""

from copy import deepcopy
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from ptq4vm.deploy.layers.new_layers import rectified_layer
from ptq4vm.deploy.layers.output_grids import write_for_
from ptq4vm.deploy.layers.qdq import IntegerGrid
from ptq4vm.models.rvm_layers import apply_slope, gray, window_statistics
from ptq4vm.quantizers import LearnedScaleFakeQuantize, QuantSpec

_LEAST_RANGE = 1e-3
_STATISTICS = 8
"""Channels of covariances and variances, which the refiner reads before the features."""
_STRIPS = 4
"""With the refiner's four channels, they fill a vector of AVX-512."""


class IntegerSlope(nn.Module):
    """The refiner's three layers as integers. Its statistics share the grid of the features.

    Args:
        layers: float convolutions, BatchNorm folded.
        ranges: largest magnitude of each input channel of each layer.
        projection: the other reader of the features, which arrive as it reads them.
        spec: grid of the weights.
    """

    def __init__(
        self, layers: list[Any], ranges: list[Tensor], projection: Any, spec: QuantSpec
    ) -> None:
        super().__init__()
        grid = projection.input_grid
        self.grid = IntegerGrid(grid)
        # Statistics have both signs, so 0 is in the middle of the codes.
        self.gain = nn.Buffer(127 * grid.scale.detach() / ranges[0][:8])
        self.middle = nn.Buffer((128 - grid.zero_point.detach()) * grid.scale.detach())
        features = torch.ones_like(ranges[0][8:])
        scale = features if projection.input_scale is None else projection.input_scale
        shift = 0 * features if projection.input_shift is None else projection.input_shift
        # Each layer writes its channels in units of their ranges, and the next one undoes that.
        unit = LearnedScaleFakeQuantize(replace(grid.spec, grid="unsigned"))
        unit.set_qparams(torch.tensor([1 / 255]), torch.zeros(1))
        input_units = [torch.cat([1 / self.gain, scale]), *ranges[1:]]
        output_units = [*ranges[1:], torch.ones(4, 1, 1)]
        grids: list[Any] = [grid, unit, deepcopy(unit), None]
        self.layers = nn.Sequential()
        for number, layer in enumerate(layers):
            weight = layer.weight * input_units[number] / output_units[number][:, None]
            bias = layer.bias / output_units[number].flatten()
            self.layers.append(rectified_layer(weight, bias, spec, *grids[number : number + 2]))
        first: Any = self.layers[0]
        offsets = torch.cat([-self.middle.expand(8, 1, 1), shift / scale])
        first.bias += (first.weight * offsets).sum((1, 2, 3))  # with the rounded weights

    def forward(self, cov_xy: Tensor, var_x: Tensor, hidden: Tensor) -> Tensor:
        """Return the slope, (B, 4, h, w)."""
        # Quantized apart: codes are a quarter of the work to concatenate.
        cov_xy = self.grid(cov_xy * self.gain[:4] + self.middle)
        var_x = self.grid(var_x * self.gain[4:] + self.middle)
        return self.layers(self.grid(torch.cat([cov_xy, var_x, hidden], 1)))


class StripRefiner(nn.Module):
    """The whole refiner, with box filters that fill the runtime's vectors.

    A convolution of 4 channels takes as long for a pixel as one of 16. So each map is cut into
    horizontal strips, which become channels. The result is that of :class:`IntegerSlope`.

    Args:
        box: weight of the box filter, (4, 1, 3, 3).
        slope: the integer layers.
        spec: grid of the weights.
    """

    def __init__(self, box: Tensor, slope: IntegerSlope, spec: QuantSpec) -> None:
        super().__init__()
        self.box = nn.Buffer(box.detach().repeat_interleave(_STRIPS, 0))
        self.cov_gain, self.var_gain = map(
            nn.Buffer, slope.gain.repeat_interleave(_STRIPS, 0).chunk(2)
        )
        self.middle, self.grid = nn.Buffer(slope.middle), slope.grid
        self.layers = slope.layers[:-1]
        # A layer for each matte is faster than slicing one layer's channels.
        last: Any = slope.layers[-1]
        source = last.input_grid
        self.fgr_slope = rectified_layer(last.weight[:3], last.bias[:3], spec, source, None)
        self.pha_slope = rectified_layer(last.weight[3:], last.bias[3:], spec, source, None)

    def forward(
        self, src: Tensor, src_small: Tensor, residual: Tensor, pha: Tensor, hidden: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Upsample residual and alpha, as :meth:`DeepGuidedFilter.forward` does."""
        x = _cut(torch.cat([src_small, gray(src_small)], 1))
        y = _cut(torch.cat([residual, pha], 1))
        mean_x, mean_y, cov_xy, var_x = window_statistics(self._box_filter, x, y)
        cov_xy = self.grid(cov_xy * self.cov_gain + self.middle)
        var_x = self.grid(var_x * self.var_gain + self.middle)
        statistics = _join(torch.cat([cov_xy, var_x], 1), src_small, 8)
        features = self.layers(self.grid(torch.cat([statistics, hidden], 1)))
        # Alpha's channel is cut before joining and the colors after it. OpenVINO would make a split
        # of two slices of one map, which fails here in float16 on Arm (seen in 2026.5).
        means = mean_x, mean_y
        mean_colors, mean_residual = (_join(mean, src_small, 4)[:, :3] for mean in means)
        mean_gray, mean_pha = (_join(mean[:, -_STRIPS:], src_small, 1) for mean in means)
        residual = apply_slope(self.fgr_slope(features), mean_colors, mean_residual, src)
        pha = apply_slope(self.pha_slope(features), mean_gray, mean_pha, gray(src))
        return residual, pha

    def _box_filter(self, strips: Tensor) -> Tensor:
        return F.conv2d(strips, self.box, groups=4 * _STRIPS)


def _cut(x: Tensor) -> Tensor:
    """Cut four channels into strips, each with the border that a 3×3 filter reads."""
    batch, _, height, width = x.shape
    rows = (height + _STRIPS - 1) // _STRIPS
    # With an even width, the strips may share cache sets, and joining takes seven times as long.
    padding = (1, 2 - width % 2, 1, _STRIPS * rows - height + 1)
    planes = F.pad(x.reshape(-1, height, width), padding)
    chosen = rows * torch.arange(_STRIPS)[:, None] + torch.arange(rows + 2)
    return planes.index_select(1, chosen.flatten()).reshape(batch, 4 * _STRIPS, rows + 2, -1)


def _join(strips: Tensor, like: Tensor, channels: int) -> Tensor:
    """Join filtered strips to maps of the size of ``like``."""
    batch, _, height, width = like.shape
    rows = (height + _STRIPS - 1) // _STRIPS
    return strips.reshape(batch, channels, _STRIPS * rows, -1)[:, :, :height, :width]


class _Reading(nn.Module):
    """Shift, scale and quantization of a layer's input, taken out of that layer."""

    def __init__(self, layer: Any) -> None:
        super().__init__()
        self.shift = nn.Buffer(layer.input_shift) if layer.shifts_input else None
        self.gain = nn.Buffer(1 / layer.input_scale) if layer.scales_input else None
        self.grid = IntegerGrid(layer.input_quantizer)
        layer.read_from_(layer.input_quantizer)

    def forward(self, x: Tensor) -> Tensor:
        x = x if self.shift is None else x - self.shift
        return self.grid(x if self.gain is None else x * self.gain)


def quantize_refiner_(network: Any, spec: QuantSpec, target: str) -> None:
    """Give the refiner integer layers; the last features are quantized once for both readers.

    Args:
        network: quantized RVM.
        spec: grid of the weights.
        target: name of the runtime.
    """
    refiner, projection = network.refiner, network.project_mat.conv
    layers = [layer for layer in refiner.conv if isinstance(layer, nn.Conv2d)]
    if [layer.in_channels for layer in layers] != list(map(len, network.refiner_ranges)):
        return  # calibration has quantized some of them
    ranges = [torch.tensor(values).view(-1, 1, 1) for values in network.refiner_ranges]
    ranges = [values.clamp(min=_LEAST_RANGE) for values in ranges]
    step = network.decoder.decode0.conv
    if target == "onnxruntime":
        _write_for_projection_(network)
    slope = IntegerSlope(layers, ranges, projection, spec)
    network.refiner = StripRefiner(refiner.box_filter.weight, slope, spec)
    if projection.input_quantizer is not None:
        step.append(_Reading(projection))


def read_features_unscaled_(network: Any) -> None:
    """Let the projection and a float refiner read the last features as their layer writes them."""
    first, projection = network.refiner.conv[0], network.project_mat.conv
    if isinstance(first, nn.Conv2d) and _write_for_projection_(network):
        first.weight[:, _STATISTICS:] *= projection.input_scale


def _write_for_projection_(network: Any) -> bool:
    """Let the last decoder layer compute the codes that the projection reads, if it can."""
    step, projection = network.decoder.decode0.conv, network.project_mat.conv
    if projection.input_quantizer is None or projection.shifts_input:
        return False
    last, _, relu = step[-3:]
    last.activation, step[-1] = relu, nn.Identity()
    write_for_(last, projection)
    return True
