"""Faster forms of RVM's last layers, which work on its largest maps.

Both round at other points than the calibrated model. They change alpha a tenth as much as 8-bit
quantization does. They apply to models whose calibration has measured the refiner's ranges.
"""

from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from ptq4vm.deploy.layers.channel_factors import scale_channels
from ptq4vm.deploy.layers.new_layers import rectified_layer
from ptq4vm.deploy.layers.output_grids import rectified_grid
from ptq4vm.deploy.layers.qdq import IntegerGrid
from ptq4vm.deploy.layers.rvm_refiner import quantize_refiner_, read_features_unscaled_
from ptq4vm.models.base import MattingModel
from ptq4vm.quantizers import QuantizedConv2d, QuantSpec

_XNNPACK = ("litert", "executorch")
_UPSAMPLING = ((0.75, 0.25, 0.0), (0.25, 0.75, 0.0), (0.0, 0.75, 0.25), (0.0, 0.25, 0.75))
"""Bilinear upsampling weights of the coarse pixels -1, 0 and 1 for the fine pixels -1 to 2."""


def can_rewrite_tail(network: MattingModel, target: str, adds_grids: bool) -> bool:
    """Return whether this is a quantized RVM with a faster form in the target."""
    if not _has_eight_bit_tail(network):
        return False
    if target == "onnxruntime":
        return adds_grids or network.qconfig.placement == "full"
    return target == "openvino" or (target in _XNNPACK and adds_grids)


@torch.no_grad()
def rewrite_tail_(network: Any, target: str) -> None:
    """Give a quantized RVM on the CPU the last layers that are fastest in a target."""
    step = network.decoder.decode0.conv
    is_shifted = step[0].shifts_input or step[3].shifts_input
    # ExecuTorch would transpose the map four times to interleave its rows.
    if network.qconfig.placement == "deploy" and not is_shifted and target != "executorch":
        network.decoder.decode0 = HalfSizeOutput(step, _weight_spec(network), target)
    if target in _XNNPACK:  # where the float refiner is as fast
        read_features_unscaled_(network)
    else:
        quantize_refiner_(network, _weight_spec(network), target)


def _has_eight_bit_tail(network: MattingModel) -> bool:
    if network.refiner_ranges is None or network.qconfig.placement == "paper":
        return False
    names = ("decoder.decode0.conv.0", "decoder.decode0.conv.3", "project_mat.conv")
    for layer in map(network.get_submodule, names):
        if not isinstance(layer, QuantizedConv2d) or layer.input_grid is None:
            return False
        if (layer.activation_spec.bits, layer.activation_spec.grid) != (8, "affine"):
            return False
    return True


def _weight_spec(network: Any) -> QuantSpec:
    """Return the grid of 8-bit weights in the network's scheme."""
    qconfig = replace(network.qconfig, bits="W8A8", range_method="minmax")
    return qconfig.specs("", edge=False)[0]


class HalfSizeOutput(nn.Module):
    """Last decoder step without upsampling.

    Upsampling and the first convolution become two convolutions at half the size: one for the even
    rows and one for the odd ones, each with two pixels as channels. Runtimes store channels last,
    so they only have to interleave whole rows. The outermost two pixels see other padding.

    Args:
        layers: quantized layers of the step.
        spec: grid of the weights.
        target: name of the runtime.
    """

    def __init__(self, layers: Any, spec: QuantSpec, target: str) -> None:
        super().__init__()
        first, second = layers[0], layers[3]
        features, colors = first.weight.split([first.weight.shape[1] - 3, 3], 1)
        # For each of the two fine pixels, what the kernel's three places read.
        upsampling = torch.tensor(_UPSAMPLING).unfold(0, 3, 1).transpose(1, 2)
        picking = torch.eye(6)[1:5].view(4, 3, 2).unfold(0, 3, 1).movedim(-1, 1)
        features = torch.einsum("ocyx,pya,qxb->pqocab", features, upsampling, upsampling)
        colors = torch.einsum("ocyx,pyas,qxbt->pqostcab", colors, picking, picking)
        weights = torch.cat([features.flatten(1, 2), colors.flatten(1, 2).flatten(2, 4)], 2)
        grid, output_grid = first.input_quantizer, second.input_quantizer
        if target != "openvino":
            output_grid = rectified_grid(output_grid)
        output_scale = second.input_scale.repeat(2, 1, 1)
        bias = first.bias.repeat(2) / output_scale.flatten()
        self.rows = nn.ModuleList(
            rectified_layer(weight / output_scale[:, None], bias, spec, grid, output_grid)
            for weight in weights
        )
        # It moves the codes of 2×2 pixels into channels, faster than SpaceToDepth does.
        moving = torch.eye(12).view(12, 2, 2, 3).movedim(3, 1)
        pack = rectified_layer(moving, torch.zeros(12), spec, grid, grid, stride=2)
        self.grid = IntegerGrid(grid)
        self.gain = (1 / first.input_scale[:-3]).numpy()
        self.color_gain = nn.Buffer(1 / first.input_scale[-3:])
        if target == "openvino":
            second.read_from_(second.input_quantizer)
            self.pack: nn.Module = nn.Sequential(self.grid, pack)
        else:  # the others need a grid right before each layer, and pack floats faster
            second.input_quantizer, second.scales_input = output_grid, False
            self.pack = pack.to_float()
        self.conv = nn.Sequential(*layers[3:])

    def forward(self, x: Tensor, src: Tensor) -> Tensor:
        """Map features at half the size and the image (B, 3, h, w) to (B, C, h, w)."""
        batch, _, height, width = src.shape
        rows, columns = (height + 1) // 2, (width + 1) // 2
        colors = F.pad(src, (0, width % 2, 0, height % 2))
        colors = self.pack(colors * self.color_gain)
        x = self.grid(torch.cat([scale_channels(x, self.gain), colors], 1))
        halves = [layer(x).permute(0, 2, 3, 1).reshape(batch, rows, 1, -1) for layer in self.rows]
        x = torch.cat(halves, 2).reshape(batch, 2 * rows, 2 * columns, -1).permute(0, 3, 1, 2)
        return self.conv(x[:, :, :height, :width])
