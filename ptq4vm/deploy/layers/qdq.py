"""Quantized layers in ONNX's QDQ format: QuantizeLinear, DequantizeLinear and float operators."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from ptq4vm.deploy.layers.channel_factors import Factors, scale_channels
from ptq4vm.quantizers import LearnedScaleFakeQuantize, QuantizedConv2d, QuantizedLayer
from ptq4vm.quantizers.convolution import pad_and_shift

LOWEST_XNNPACK_CODE = -127
"""Lowest weight. On Arm, XNNPACK adds two products in 16 bits, so twice -128 × -128 overflows."""


def in_torch_export() -> bool:
    """Return whether the exporter based on ``torch.export`` is tracing the caller."""
    return torch.compiler.is_exporting() and torch.onnx.is_in_onnx_export()


class IntegerGrid(nn.Module):
    """Activation quantizer as QuantizeLinear and DequantizeLinear.

    Grids of fewer than 8 bits are simulated: the input is clipped to the grid's range and rounded
    on the 8-bit codes, which gives the same values.
    """

    scale: Tensor
    zero_point: Tensor

    def __init__(self, quantizer: LearnedScaleFakeQuantize) -> None:
        super().__init__()
        self.spec = quantizer.spec
        # ONNX: scalar parameters are per tensor, 1-D parameters are per channel.
        shape = (-1,) if quantizer.scale.numel() > 1 else ()
        self.register_buffer("scale", quantizer.scale.detach().reshape(shape).clone())
        dtype = torch.int8 if self.spec.quant_min < 0 else torch.uint8
        self.register_buffer("zero_point", quantizer.zero_point.detach().reshape(shape).to(dtype))

    def forward(self, x: Tensor) -> Tensor:
        """Round x (B, C, ...) to the grid."""
        if self.spec.bits < 8:
            zero_point = like(self.zero_point, x, 1)
            scale = like(self.scale, x, 1)
            lowest = (self.spec.quant_min - zero_point) * scale
            highest = (self.spec.quant_max - zero_point) * scale
            x = torch.minimum(torch.maximum(x, lowest), highest)
        return _quantize_dequantize(x, self.scale, self.zero_point)


class IntegerLayer(nn.Module):
    """Calibrated :class:`QuantizedLayer` as integer weight codes, scales and a bias.

    In torch it computes the same as the layer. torch's exporter writes QuantizeLinear and
    DequantizeLinear for quantized inputs and outputs, DequantizeLinear for the stored weight codes,
    and Conv, or MatMul and Add.
    """

    codes: Tensor
    """int8 weight codes in the weight's shape; transposed for linear layers, as MatMul expects."""
    weight_scale: Tensor
    weight_zero_point: Tensor
    bias: Tensor
    bias_scale: Tensor | None
    """Scale of the integer bias per channel; None if the bias is float."""
    input_shift: Tensor | None
    """Subtracted from the channels of the padded input, (C, 1, 1) or (C,); None if it is 0."""
    input_gain: Factors | None
    """Factor for each input channel, shaped like ``input_shift``; None if it is 1."""
    output_scale: Factors | None
    """Factor for each output channel, after its grid; None if it is 1."""

    grid: Callable[[LearnedScaleFakeQuantize], nn.Module] = IntegerGrid
    """Makes the quantizers of input and output."""

    def __init__(self, layer: QuantizedLayer) -> None:
        super().__init__()
        weight = layer.weight_quantizer
        self.geometry = layer.inner_geometry if isinstance(layer, QuantizedConv2d) else None
        self.input_padding = layer.input_padding
        self.activation = layer.activation
        # Runtimes expect weights with zero point 0.
        codes = weight.codes(layer.weight) - weight.zero_point
        scale = weight.scale.flatten().clone()
        bias = layer.bias.detach().clone()
        bias_scale = None
        if layer.output_quantizer is not None and layer.input_grid is not None:
            # Next to small weights, a bias may overflow int32 at s_w * s_x: widen the scale.
            accumulator_scale = layer.accumulator_scale().detach()
            widening = (bias.abs() / accumulator_scale / 2**30).clamp(min=1.0)
            codes = (codes / like(widening, codes, 0)).round()
            scale = scale * widening
            bias_scale = accumulator_scale * widening
            bias = (bias / bias_scale).round().to(torch.int32)
        if self.geometry is None:
            codes = codes.T
        self.register_buffer("bias_scale", bias_scale)
        self.register_buffer("codes", codes.to(torch.int8).contiguous())
        self.register_buffer("weight_scale", scale)
        self.register_buffer("weight_zero_point", torch.zeros(len(scale), dtype=torch.int8))
        self.register_buffer("bias", bias)
        self.register_buffer("input_shift", layer.input_shift if layer.shifts_input else None)
        scaled_by = layer.input_scale if layer.scales_input else None
        self.input_gain = None if scaled_by is None else (1 / scaled_by).numpy()
        self.output_scale = None if layer.output_scale is None else layer.output_scale.numpy()
        self.input_grid = None
        if layer.input_quantizer is not None:
            self.input_grid = self.grid(layer.input_quantizer)
        self.output_grid = None
        if layer.output_quantizer is not None:
            self.output_grid = self.grid(layer.output_quantizer)

    def forward(self, x: Tensor) -> Tensor:  # noqa: D102
        if self.input_shift is not None:
            x = pad_and_shift(x, self.input_shift, self.input_padding)
        if self.input_gain is not None:
            x = scale_channels(x, self.input_gain)
        if self.input_grid is not None:
            x = self.input_grid(x)
        x = self.multiply(x)
        if self.activation is not None:
            x = self.activation(x)
        if self.output_grid is not None:
            x = self.output_grid(x)
        return x if self.output_scale is None else scale_channels(x, self.output_scale)

    def multiply(self, x: Tensor) -> Tensor:
        """Return the convolution or matrix product of x, with the bias."""
        bias = self.bias
        if self.bias_scale is not None:
            bias = _dequantize(bias, self.bias_scale, None, 0)
        axis = 1 if self.geometry is None else 0  # of the outputs
        weight = _dequantize(self.codes, self.weight_scale, self.weight_zero_point, axis)
        return self.product(x, weight, bias)

    def product(self, x: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
        """Return the convolution or matrix product of x with these values."""
        if self.geometry is None:
            return x @ weight + bias
        return F.conv2d(x, weight, bias, *self.geometry)


def like(parameter: Tensor, x: Tensor, axis: int) -> Tensor:
    """Reshape a vector to broadcast against x along ``axis``. A scalar is unchanged."""
    values = parameter.float()
    if values.dim() == 0:
        return values
    axes_after = x.dim() - 1 - axis
    return values.reshape([-1] + [1] * axes_after)


def _quantize_dequantize(x: Tensor, scale: Tensor, zero_point: Tensor) -> Tensor:
    """Apply :class:`_QuantizeDequantize`, whose ``symbolic`` only TorchScript's exporter reads."""
    if not in_torch_export():
        return _QuantizeDequantize.apply(x, scale, zero_point)
    node = partial(torch.onnx.ops.symbolic, attrs={"axis": 1} if scale.dim() else {}, shape=x.shape)
    codes = node("QuantizeLinear", (x, scale, zero_point), dtype=zero_point.dtype)
    return node("DequantizeLinear", (codes, scale, zero_point), dtype=x.dtype)


def _dequantize(codes: Tensor, scale: Tensor, zero_point: Tensor | None, axis: int) -> Tensor:
    """Apply :class:`_Dequantize`, whose ``symbolic`` only TorchScript's exporter reads."""
    if not in_torch_export():
        return _Dequantize.apply(codes, scale, zero_point, axis)
    inputs = (codes, scale) if zero_point is None else (codes, scale, zero_point)
    return torch.onnx.ops.symbolic(
        "DequantizeLinear", inputs, {"axis": axis}, dtype=scale.dtype, shape=codes.shape
    )


class _QuantizeDequantize(torch.autograd.Function):
    """Quantization of (B, C, h, w) to 8-bit codes and back; scale and zero point are () or (C,)."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, scale: Tensor, zero_point: Tensor) -> Tensor:  # type: ignore[override]
        limits = torch.iinfo(zero_point.dtype)
        scale = like(scale, x, 1)
        zero = like(zero_point, x, 1)
        codes = ((x / scale).round() + zero).clamp(limits.min, limits.max)
        return codes.sub(zero).mul(scale)

    @staticmethod
    def symbolic(g: Any, x: Any, scale: Any, zero_point: Any) -> Any:
        axis = {"axis_i": 1} if scale.type().dim() else {}
        codes = g.op("QuantizeLinear", x, scale, zero_point, **axis)
        return g.op("DequantizeLinear", codes, scale, zero_point, **axis).setType(x.type())


class _Dequantize(torch.autograd.Function):
    """Dequantization with zero point 0 and one scale per index along ``axis``."""

    @staticmethod
    def forward(  # type: ignore[override]
        ctx: Any, codes: Tensor, scale: Tensor, zero_point: Tensor | None, axis: int
    ) -> Tensor:
        return codes * like(scale, codes, axis)

    @staticmethod
    def symbolic(g: Any, codes: Any, scale: Any, zero_point: Any, axis: int) -> Any:
        grid = [scale] if zero_point is None else [scale, zero_point]
        return g.op("DequantizeLinear", codes, *grid, axis_i=axis)
