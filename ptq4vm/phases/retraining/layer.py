"""A convolution that learns its float weight and per-channel input qparams together."""

from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from ptq4vm.quantizers import Observer, QuantizedLayer
from ptq4vm.types import in_image_format

_LEAST_INPUT_SPREAD = 1 / 30
"""Minimum standard deviation of an input channel, as a fraction of its range."""
_LEAST_OUTPUT_SPREAD = 0.05
"""Minimum standard deviation of an output channel, relative to the mean over channels."""


class RetrainedConv2d(nn.Module):
    """Convolution with a quantized input, normalized so that one learning rate fits all tensors.

    The weight applies to standardized inputs, and the bias is in units of the output's standard
    deviation. Quantization ranges stretch around the mean input.

    Args:
        layer: the quantized convolution, dense or depthwise, with an affine input quantizer. It
            provides the shapes; :meth:`start_` sets the values.
    """

    first_step: Tensor
    zero_point: Tensor
    mean_input: Tensor
    weight_unit: Tensor
    mean_output: Tensor
    bias_unit: Tensor

    def __init__(self, layer: QuantizedLayer) -> None:
        super().__init__()
        self.stride, padding, self.dilation, self.groups = layer.geometry  # type: ignore[misc]
        self.padding = padding[0]
        self.spec = replace(layer.activation_spec, granularity="per_channel")
        self.highest_code = self.spec.quant_max

        outputs, inputs = layer.weight.shape[:2]
        channels = (inputs * self.groups, 1, 1)
        self.weight = nn.Parameter(torch.zeros(layer.weight.shape))
        self.bias = nn.Parameter(torch.zeros(outputs))
        self.log_stretch = nn.Parameter(torch.zeros(channels))
        self.offset = nn.Parameter(torch.zeros(channels))
        for name in ("first_step", "zero_point", "mean_input"):
            self.register_buffer(name, torch.zeros(channels))
        self.register_buffer("weight_unit", torch.zeros(outputs, inputs, 1, 1))
        for name in ("mean_output", "bias_unit"):
            self.register_buffer(name, torch.zeros(outputs))

    @torch.no_grad()
    def start_(self, conv: nn.Conv2d, x: Tensor) -> None:
        """Initialize the weights from ``conv``, and the input qparams from ``x``, (B, C, h, w)."""
        observer = Observer(self.spec)
        for frame in x.split(1):
            observer.observe(frame)
        step, zero_point = observer.calculate_qparams()
        self.first_step.copy_(step.view(-1, 1, 1))
        self.zero_point.copy_(zero_point.view(-1, 1, 1))

        self.mean_input.copy_(x.mean((0, 2, 3)).view(-1, 1, 1))
        least_spread = _LEAST_INPUT_SPREAD * self.highest_code * self.first_step
        input_spread = self._for_weight(x.std((0, 2, 3)).view(-1, 1, 1).maximum(least_spread))
        size = (conv.weight * input_spread).square().mean((1, 2, 3), keepdim=True).sqrt()
        self.weight_unit.copy_(size.clamp(min=1e-6) / input_spread)
        self.mean_output.copy_(self._response(conv.weight, self.mean_input))
        if conv.bias is not None:
            self.mean_output += conv.bias
        output_spread = conv(x).std((0, 2, 3))
        self.bias_unit.copy_(output_spread.maximum(_LEAST_OUTPUT_SPREAD * output_spread.mean()))

        self.weight.copy_(conv.weight / self.weight_unit)
        self.bias.zero_()
        # Break the symmetry, or duplicated channels would learn the same values.
        self.log_stretch.copy_(torch.linspace(-0.05, 0.05, len(step)).view(-1, 1, 1))
        self.offset.zero_()

    def forward(self, x: Tensor) -> Tensor:  # noqa: D102
        step, inverse_step = self._steps()
        zero_point, mean_code = self._codes_of_zero_and_mean(inverse_step)
        if self.padding:
            x = functional.pad(x, [self.padding] * 4)
        codes = _Round.apply(torch.addcmul(zero_point, x, inverse_step), self.highest_code)
        weight = self.weight * self.weight_unit * self._for_weight(step)
        bias = self._bias_for(weight, mean_code)
        weight = in_image_format(weight)
        return functional.conv2d(codes, weight, bias, self.stride, 0, self.dilation, self.groups)

    @torch.no_grad()
    def copy_to(self, layer: QuantizedLayer) -> None:
        """Copy the learned weight, bias and input qparams to an uncalibrated quantized layer."""
        step, inverse_step = self._steps()
        zero_point, _ = self._codes_of_zero_and_mean(inverse_step)
        layer.weight.copy_(self.weight * self.weight_unit)
        layer.bias.copy_(self._bias_for(layer.weight, self.mean_input))
        (quantizer,) = layer.activation_quantizers
        if layer.input_scale is None:
            quantizer.set_qparams(step, zero_point)
        else:
            layer.scale_input_(step / step.max(), -zero_point * step)
            quantizer.set_qparams(step.max(), step.new_zeros(()))

    def _steps(self) -> tuple[Tensor, Tensor]:
        """Return the quantization step and its reciprocal, (C, 1, 1) each."""
        step = self.first_step * self.log_stretch.exp()
        return step, step.reciprocal()

    def _codes_of_zero_and_mean(self, inverse_step: Tensor) -> tuple[Tensor, Tensor]:
        """Return the unrounded codes of the input 0 and of the mean input, (C, 1, 1) each."""
        distance = self.mean_input * inverse_step
        if self.padding:  # zero padding must stay exactly representable
            return self.zero_point, self.zero_point + distance
        first_code = torch.addcdiv(self.zero_point, self.mean_input, self.first_step)
        mean_code = first_code.add(self.offset, alpha=self.highest_code / 4)
        return mean_code - distance, mean_code

    def _bias_for(self, weight: Tensor, mean: Tensor) -> Tensor:
        """Return the bias with which ``weight`` maps its mean input to the learned mean output."""
        return self.mean_output + self.bias * self.bias_unit - self._response(weight, mean)

    def _response(self, weight: Tensor, constant: Tensor) -> Tensor:
        return (weight * self._for_weight(constant)).sum((1, 2, 3))

    def _for_weight(self, channels: Tensor) -> Tensor:
        return channels if self.groups == 1 else channels[:, None]


class _Round(torch.autograd.Function):
    """Rounds and clamps to [0, highest], with a straight-through gradient inside that range."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, highest: int) -> Tensor:
        ctx.save_for_backward(x)
        ctx.highest = highest
        return x.round().clamp_(0, highest)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, None]:  # type: ignore[override]
        (x,) = ctx.saved_tensors
        return torch.ops.aten.hardtanh_backward(grad, x, -0.5, ctx.highest + 0.5), None
