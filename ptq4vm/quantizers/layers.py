"""Layers that compute on quantized tensors."""

from abc import ABC, abstractmethod
from dataclasses import replace
from typing import Any, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ptq4vm.errors import PTQ4VMError
from ptq4vm.quantizers.convolution import ConvGeometry, affine_conv2d, conv2d, pad_and_shift
from ptq4vm.quantizers.fake_quantize import LearnedScaleFakeQuantize
from ptq4vm.quantizers.fast import with_gradient_of
from ptq4vm.quantizers.weights import ROUNDING_TENSORS, ROUNDINGS, WeightQuantizer
from ptq4vm.settings.qconfig import Grid, QuantSpec


class AffineCalibration(nn.Module):
    """Scale and shift (γ, β) of a quantized layer's output, y = γ (W_q ∗ x_q) + b + β.

    The authors' code shifts the output too. By a summary of the paper, it shifts the weights.
    γ is learned as a logarithm to keep it positive. A weight scale can't absorb a negative γ.

    Args:
        channels: number of (γ, β) pairs.
        scale_bias: scale the bias too, y = γ (W_q ∗ x_q + b) + β. The published code of arXiv
            2506.10840 does this.
    """

    def __init__(self, channels: int, *, scale_bias: bool = False) -> None:
        super().__init__()
        self.scale_bias = scale_bias
        self.log_scale = nn.Parameter(torch.zeros(channels))
        self.shift = nn.Parameter(torch.zeros(channels))
        self.input_log_scale: nn.Parameter | None = None
        """Logarithm of a learned factor of the layer's ``input_scale``."""

    def scale_like(self, weight: Tensor) -> Tensor:
        """Return γ, shaped to multiply a weight (out channels, ...)."""
        ones = [1] * (weight.dim() - 1)
        return self.log_scale.exp().reshape(-1, *ones)

    def forward(self, weight: Tensor, bias: Tensor) -> tuple[Tensor, Tensor]:
        """Apply γ and β to a weight and bias. This is cheaper than scaling the output."""
        scaled = bias * self.log_scale.exp() if self.scale_bias else bias
        return weight * self.scale_like(weight), scaled + self.shift


class QuantizedLayer(nn.Module, ABC):
    """A layer that fake-quantizes its weight, and its input, its output or both.

    Args:
        layer: the float layer to quantize.
        weight_spec: quantization scheme of the weight.
        activation_spec: quantization scheme of the input and output.
        quantize_input: quantize the input in this layer. Not needed if ``source`` quantizes it.
        quantize_output: quantize the output. After a ReLU, the grid has no negative values.
        activation: the activation function that follows the layer. It is fused into the layer, so
            that the output is quantized after the activation.
        source: the quantizer of an earlier layer that has already quantized the input.

    Once its weight is fixed, the layer accumulates integer codes, as runtimes do. Integer sums
    don't depend on the summation order. Float sums would flip some codes, and later layers would
    amplify the difference. If the output is quantized too, the bias is rounded to the accumulator
    scale, like the 32-bit bias of integer kernels (arXiv 1712.05877). Gradients are computed from
    the dequantized values.
    """

    input_shift: Tensor | None
    """Per-channel shift that is subtracted from the input, (C, 1, 1) or (C,).

    None if the layer has no ``input_scale``, e.g. because its input is quantized per channel.
    """
    input_scale: Tensor | None
    """Per-channel divisor of the shifted input, shaped like ``input_shift``."""
    output_scale: Tensor | None
    """Per-channel factor after the output's grid, (C, 1, 1) or (C,). Only exports set it."""
    is_pooled = False
    """True if the layer sees one value per channel and frame, as after global pooling."""
    enough_sequences = 1
    """With fewer calibration sequences than this, input scales leave headroom for unseen scenes."""

    def __init__(
        self,
        layer: nn.Conv2d | nn.Linear,
        weight_spec: QuantSpec,
        activation_spec: QuantSpec,
        quantize_input: bool = True,
        quantize_output: bool = False,
        activation: nn.Module | None = None,
        source: LearnedScaleFakeQuantize | None = None,
    ) -> None:
        super().__init__()
        # On a CPU, the memory format of the kernel determines the convolution's format.
        layout = torch.channels_last if layer.weight.dim() == 4 else torch.contiguous_format
        self.weight = nn.Parameter(
            layer.weight.detach().clone(memory_format=layout), requires_grad=False
        )
        # The layer always has a bias, because β is folded into it.
        if layer.bias is None:
            bias = self.weight.new_zeros(len(self.weight))
        else:
            bias = layer.bias.detach().clone()
        self.bias = nn.Parameter(bias, requires_grad=False)
        self.weight_quantizer = WeightQuantizer(self.weight, weight_spec)
        self.activation_spec = activation_spec
        self.input_quantizer: LearnedScaleFakeQuantize | None = None
        if quantize_input:
            channels = layer.in_features if isinstance(layer, nn.Linear) else layer.in_channels
            self.input_quantizer = LearnedScaleFakeQuantize(activation_spec, channels)
        self.output_quantizer: LearnedScaleFakeQuantize | None = None
        if quantize_output:
            # After a ReLU, an affine grid would waste codes on negative values.
            rectified = isinstance(activation, nn.ReLU) and activation_spec.grid == "affine"
            grid: Grid = "unsigned" if rectified else activation_spec.grid
            self.output_quantizer = LearnedScaleFakeQuantize(replace(activation_spec, grid=grid))
        shape = self._input_scale_shape(layer)
        self.register_buffer("input_shift", None if shape is None else torch.zeros(shape))
        self.register_buffer("input_scale", None if shape is None else torch.ones(shape))
        self.register_buffer("output_scale", None)
        self.input_padding = (0, 0, 0, 0)
        """Padding applied to the input before it is shifted: (left, right, top, bottom)."""
        self.scales_input = self.shifts_input = False
        """Whether ``input_scale`` differs from 1, and whether ``input_shift`` differs from 0."""
        self.register_load_state_dict_pre_hook(_restore_rounding)
        self.register_load_state_dict_pre_hook(_default_scaling)
        self.register_load_state_dict_post_hook(_find_scaling)
        self.activation = activation
        self._source = (source,)  # The tuple avoids registering another layer's submodule.
        self.affine: AffineCalibration | None = None
        self.cached_weight: Tensor | None = None
        """The :meth:`rounded_weight` during :func:`~ptq4vm.quantizers.cached_weights`."""
        self.to(self.weight.device)  # Move the new quantizers and buffers to the weight's device.

    @property
    def activation_quantizers(self) -> list[LearnedScaleFakeQuantize]:
        """The quantizers of input and output, where present."""
        quantizers = (self.input_quantizer, self.output_quantizer)
        return [quantizer for quantizer in quantizers if quantizer is not None]

    def _input_scale_shape(self, layer: nn.Conv2d | nn.Linear) -> tuple[int, ...] | None:
        # Only inputs that are quantized per tensor benefit from per-channel scaling.
        quantizer = self.input_quantizer
        if quantizer is None or quantizer.log_scale.numel() > 1:
            return None
        if isinstance(layer, nn.Linear):
            return (layer.in_features,)
        depthwise = layer.groups == layer.in_channels == layer.out_channels
        return (layer.in_channels, 1, 1) if layer.groups == 1 or depthwise else None

    @torch.no_grad()
    def scale_input_(self, scale: Tensor, shift: Tensor) -> None:
        """Replace the input x by (x - shift) / scale, and compensate in weight and bias, in place.

        As in SmoothQuant, the float output stays the same up to rounding. It is exactly the same if
        the shift is 0 and the scale is a power of two.

        Args:
            scale: positive, shaped as ``input_scale``; on any device.
            shift: shaped as ``input_shift``; on any device.

        Raises:
            RuntimeError: the layer has no ``input_scale``, or its weight is fixed.
        """
        if self.input_scale is None or self.input_shift is None or self.weight_quantizer.fixed:
            raise RuntimeError("only a layer with one grid and a float weight can be scaled")
        scale = scale.to(self.weight.device)
        shift = shift.to(self.weight.device)
        self.weight.div_(self.for_weight(self.input_scale))
        shift_products = self.weight * self.for_weight(shift - self.input_shift)
        self.bias.add_(shift_products.flatten(1).sum(1))
        self.weight.mul_(self.for_weight(scale))
        self.input_scale.copy_(scale)
        self.input_shift.copy_(shift)
        _find_scaling(self)
        self.weight_quantizer.restart_(self.weight)

    @torch.no_grad()
    def scale_output_(self, factors: Tensor) -> None:
        """Multiply the output channels by positive factors, (C,). The integer weights stay."""
        by_row = factors.view_as(self.weight_quantizer.scale)
        self.weight.mul_(by_row)
        self.weight_quantizer.absorb_(by_row)
        self.bias.mul_(factors)

    def read_from_(self, source: LearnedScaleFakeQuantize) -> None:
        """Make the layer expect an input that is already shifted, scaled and quantized.

        ``source`` is the quantizer that produces this input.
        """
        self._source = (source,)
        self.input_quantizer = None
        self.scales_input = self.shifts_input = False

    def scaled_like(self, weight: Tensor) -> Tensor:
        """Multiply a weight of the float layer by ``input_scale``, to match this layer's weight."""
        return weight if self.input_scale is None else weight * self.for_weight(self.input_scale)

    def for_weight(self, channels: Tensor) -> Tensor:
        """Reshape a tensor shaped like ``input_scale`` to broadcast against the weight."""
        return channels if self.weight.shape[1] == len(channels) else channels[:, None]

    @property
    def input_grid(self) -> LearnedScaleFakeQuantize | None:
        """The quantizer of the input, in this layer or an earlier one; None if unknown."""
        return self._source[0] if self.input_quantizer is None else self.input_quantizer

    def forward(self, x: Tensor) -> Tensor:  # noqa: D102
        if self.shifts_input:
            x = pad_and_shift(x, self.input_shift, self.input_padding)  # type: ignore[arg-type]
        if self.scales_input:
            x = x * self._learned_input_scale().reciprocal()
        weight = self.rounded_weight() if self.cached_weight is None else self.cached_weight
        x = self._add_codes(x, weight) if self.adds_codes else self._add_values(x, weight)
        if self.activation is not None:
            x = self.activation(x)
        if self.output_quantizer is not None:
            x = self.output_quantizer(x)
        return x if self.output_scale is None else x * self.output_scale

    def _learned_input_scale(self) -> Tensor:
        scale = cast(Tensor, self.input_scale)
        if self.affine is None or self.affine.input_log_scale is None:
            return scale
        return scale * self.affine.input_log_scale.exp()

    @property
    def adds_codes(self) -> bool:
        """Whether the layer accumulates integer codes instead of dequantized values."""
        fixed = self.weight_quantizer.fixed and self.affine is None
        grid = self.input_grid
        return fixed and grid is not None and grid.on_grid

    def rounded_weight(self) -> Tensor:
        """Return codes minus zero points if :attr:`adds_codes`, else the dequantized weight."""
        if self.adds_codes:
            return self.weight_quantizer.codes(self.weight) - self.weight_quantizer.zero_point
        return self.weight_quantizer(self.weight)

    def _add_values(self, x: Tensor, weight: Tensor) -> Tensor:
        if self.input_quantizer is not None:
            x = self.input_quantizer(x)
        if self.affine is None:
            return self.multiply(x, weight, self.bias)
        return self._multiply_affine(x, weight, self.affine)

    @abstractmethod
    def multiply(self, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        """Return the layer's output for this weight and bias."""

    def _multiply_affine(self, x: Tensor, weight: Tensor, affine: AffineCalibration) -> Tensor:
        """Return the output for this weight and the layer's bias, with γ and β applied."""
        return self.multiply(x, *affine(weight, self.bias))

    @abstractmethod
    def as_map(self, x: Tensor) -> Tensor:
        """Reshape an input or output of the layer to a feature map, (B, C, h, w)."""

    @abstractmethod
    def for_outputs(self, values: Tensor) -> Tensor:
        """Reshape (out channels,) to broadcast against the output."""

    def _add_codes(self, x: Tensor, codes: Tensor) -> Tensor:
        sums = self._sum_codes(x, codes)
        if not torch.is_grad_enabled():
            return sums
        learns = any(parameter.requires_grad for parameter in self.parameters())
        if not x.requires_grad and not learns:
            return sums  # No gradient is needed. Skipping the float pass halves the time.
        return with_gradient_of(self._add_values(x, self.weight_quantizer(self.weight)), sums)

    @torch.no_grad()
    def _sum_codes(self, x: Tensor, codes: Tensor) -> Tensor:
        if torch.is_autocast_enabled(x.device.type):  # Autocast would round the integer sums.
            with torch.autocast(x.device.type, enabled=False):
                return self._sum_codes(x.float(), codes)
        # Both factors are integers of magnitude below 2^8; their float32 sums are exact up to 2^24.
        if self.input_quantizer is None:
            # The source has already quantized the input to scale * (code - zero point). Rounding
            # only removes the float error of the division.
            x = (x / self.input_grid.scale).round_()  # type: ignore[union-attr]
        else:
            x = self.input_quantizer.codes(x)
        x = self.multiply(x, codes, bias=None)
        step = self.for_outputs(self.accumulator_scale())
        bias = self.for_outputs(self.bias)
        if self.output_quantizer is None:
            return x.mul_(step).add_(bias)
        # Round the bias to the accumulator scale, since kernels add it as a 32-bit integer.
        return x.add_((bias / step).round_()).mul_(step)

    def accumulator_scale(self) -> Tensor:
        """Return the accumulator scale, weight scale times input scale, (out channels,).

        Raises:
            RuntimeError: the quantizer of the input is unknown.
        """
        if self.input_grid is None:
            raise RuntimeError("the grid of the input is not known")
        return self.weight_quantizer.scale.flatten() * self.input_grid.scale.flatten()

    def start_affine(
        self, *, per_channel: bool, scale_bias: bool = False, of_input: bool = False
    ) -> None:
        """Add a learnable output scale γ and shift β, initialized to 1 and 0.

        Args:
            per_channel: learn γ and β per output channel instead of per layer.
            scale_bias: γ scales the bias too.
            of_input: also learn a factor of ``input_scale``.
        """
        channels = self.weight.shape[0] if per_channel else 1
        affine = AffineCalibration(channels, scale_bias=scale_bias)
        if of_input and self.input_scale is not None:
            affine.input_log_scale = nn.Parameter(torch.zeros(self.input_scale.shape))
        self.affine = affine.to(self.weight.device)

    @torch.no_grad()
    def fix_(self) -> None:
        """Round the weight permanently and clamp the activation zero points, in place."""
        self.weight_quantizer.fix_(self.weight)
        for quantizer in self.activation_quantizers:
            quantizer.bound_()

    @torch.no_grad()
    def absorb_affine_(self) -> None:
        """Fold γ into weight and weight scale, β into the bias; the output stays the same.

        Raises:
            RuntimeError: the weight is not fixed.
        """
        if self.affine is None:
            return
        if not self.weight_quantizer.fixed:
            raise RuntimeError("fix_ must come before absorb_affine_")
        # γ multiplies both the weight and its scale, so the integer codes don't change.
        self.weight_quantizer.absorb_(self.affine.scale_like(self.weight))
        weight, bias = self.affine(self.weight, self.bias)
        self.weight.copy_(weight)
        self.bias.copy_(bias)
        if self.input_scale is not None:
            self.input_scale.copy_(self._learned_input_scale())
        self.affine = None

    @torch.no_grad()
    def shrink_state_(self, state: dict[str, Any], prefix: str) -> None:
        """Drop the tensors of a built-in rounding from a state dict, unless it is being learned.

        These tensors take up to twice the size of the weight. Loading reinitializes them from the
        stored weight. If the rounding is already learned, the rounded weight is stored.
        """
        rounding = self.weight_quantizer.rounding
        has_begun = any(quantizer.ready for quantizer in self.activation_quantizers)
        if type(rounding) not in ROUNDINGS.values() or (has_begun and not rounding.hard):
            return
        if rounding.hard:
            state[f"{prefix}weight"] = self.weight_quantizer(self.weight)
        for name in ROUNDING_TENSORS:
            state.pop(f"{prefix}{name}", None)

    @torch.no_grad()
    def to_float(self) -> nn.Module:
        """Return a ``torch.nn`` layer with the rounded weight and the bias of this layer."""
        weight = self.weight_quantizer(self.weight)
        bias = self.bias
        if self.affine is not None:
            weight, bias = self.affine(weight, bias)
        if self.input_scale is not None and self.input_shift is not None:
            weight = weight / self.for_weight(self._learned_input_scale())
            shift_products = weight * self.for_weight(self.input_shift)
            bias = bias - shift_products.flatten(1).sum(1)
        layer = self._plain()
        layer.load_state_dict({"weight": weight, "bias": bias})
        return layer

    @abstractmethod
    def _plain(self) -> nn.Module:
        """Return a ``torch.nn`` layer of the same shape, with arbitrary weights."""


def _restore_rounding(layer: QuantizedLayer, state: dict[str, Any], prefix: str, *_: Any) -> None:
    """Restore the rounding tensors that :meth:`QuantizedLayer.shrink_state_` dropped."""
    quantizer = layer.weight_quantizer
    needed = [f"{prefix}weight{name}" for name in ("", "_quantizer.scale", "_quantizer.zero_point")]
    is_whole = any(f"{prefix}{name}" in state for name in ROUNDING_TENSORS)
    if is_whole or type(quantizer.rounding) not in ROUNDINGS.values() or needed - state.keys():
        return
    weight, scale, zero_point = (state[name] for name in needed)
    grid = quantizer.grid._replace(scale=scale, zero_point=zero_point)
    rounding = quantizer.rounding.from_float(weight, grid)
    state.update(rounding.state_dict(prefix=f"{prefix}weight_quantizer.rounding."))


def _default_scaling(layer: QuantizedLayer, state: dict[str, Any], prefix: str, *_: Any) -> None:
    """Add an input scale of 1 and a shift of 0 to a state dictionary that has neither."""
    scale, shift = f"{prefix}input_scale", f"{prefix}input_shift"
    is_unscaled = f"{prefix}weight" in state and scale not in state and shift not in state
    if is_unscaled and layer.input_scale is not None:
        state[scale] = torch.ones_like(layer.input_scale)
        state[shift] = torch.zeros_like(layer.input_scale)


def _find_scaling(layer: QuantizedLayer, *_: object) -> None:
    scale, shift = layer.input_scale, layer.input_shift
    layer.scales_input = scale is not None and bool((scale != 1).any())
    layer.shifts_input = shift is not None and bool(shift.any())


class QuantizedConv2d(QuantizedLayer):
    """A quantized convolution; arguments as in :class:`QuantizedLayer`."""

    def __init__(self, conv: nn.Conv2d, *args: Any, **kwargs: Any) -> None:
        if conv.padding_mode != "zeros" or isinstance(conv.padding, str):
            raise PTQ4VMError(
                f"A convolution has padding={conv.padding!r} ({conv.padding_mode}), but only a "
                "number of zeros can be quantized. Add its name to ignored_modules, or pad before "
                "the convolution."
            )
        super().__init__(conv, *args, **kwargs)
        self.geometry = ConvGeometry(conv.stride, conv.padding, conv.dilation, conv.groups)  # type: ignore[arg-type]
        vertical, horizontal = self.geometry.padding
        self.input_padding = (horizontal, horizontal, vertical, vertical)

    @property
    def inner_geometry(self) -> ConvGeometry:
        """Geometry of the inner convolution. It has no padding if the input shift already pads."""
        return self.geometry._replace(padding=(0, 0)) if self.shifts_input else self.geometry

    def multiply(self, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:  # noqa: D102
        return conv2d(x, weight, bias, self.inner_geometry)

    def _multiply_affine(self, x: Tensor, weight: Tensor, affine: AffineCalibration) -> Tensor:
        if weight.requires_grad:
            return super()._multiply_affine(x, weight, affine)
        return affine_conv2d(
            x,
            weight,
            self.bias,
            affine.log_scale,
            affine.shift,
            self.inner_geometry,
            scale_bias=affine.scale_bias,
        )

    def as_map(self, x: Tensor) -> Tensor:  # noqa: D102
        return x

    def for_outputs(self, values: Tensor) -> Tensor:  # noqa: D102
        return values.reshape(-1, 1, 1)

    def _plain(self) -> nn.Conv2d:
        outputs, inputs, *kernel = self.weight.shape
        return nn.Conv2d(inputs * self.geometry.groups, outputs, kernel, *self.geometry)  # type: ignore[arg-type]


class QuantizedLinear(QuantizedLayer):
    """A quantized linear layer over the last dimension; arguments as in :class:`QuantizedLayer`."""

    def multiply(self, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:  # noqa: D102
        return F.linear(x, weight, bias)

    def as_map(self, x: Tensor) -> Tensor:  # noqa: D102
        # Put all rows into one map, since the first dimension may be windows or tokens, not frames.
        return x.reshape(1, -1, 1, x.shape[-1]).permute(0, 3, 1, 2)

    def for_outputs(self, values: Tensor) -> Tensor:  # noqa: D102
        return values

    def _plain(self) -> nn.Linear:
        return nn.Linear(self.weight.shape[1], self.weight.shape[0])
