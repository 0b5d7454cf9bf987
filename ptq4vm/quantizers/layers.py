"""Layers that compute on quantized tensors."""

from abc import ABC, abstractmethod
from dataclasses import replace
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from ptq4vm import types
from ptq4vm.errors import PTQ4VMError
from ptq4vm.quantizers.convolution import ConvGeometry, affine_conv2d, conv2d, pad_and_shift
from ptq4vm.quantizers.fake_quantize import LearnedScaleFakeQuantize
from ptq4vm.quantizers.fast import with_gradient_of
from ptq4vm.quantizers.weights import ROUNDING_TENSORS, ROUNDINGS, WeightQuantizer
from ptq4vm.settings.qconfig import Grid, QuantSpec


class AffineCalibration(nn.Module):
    """Scale and shift (γ, β) of a quantized layer's output, y = γ (W_q ∗ x_q) + b + β.

    γ is an exponential, and so positive: a negative one could not be absorbed into a weight scale.

    Args:
        channels: the number of γ and of β.
        scale_bias: scale the bias too, y = γ (W_q ∗ x_q + b) + β, as in the published code of arXiv
            2506.10840; its formula is the one above.
    """

    def __init__(self, channels: int, *, scale_bias: bool = False) -> None:
        super().__init__()
        self.scale_bias = scale_bias
        self.log_scale = nn.Parameter(torch.zeros(channels))
        self.shift = nn.Parameter(torch.zeros(channels))

    def scale_like(self, weight: Tensor) -> Tensor:
        """Return γ, shaped to multiply a weight (out channels, ...)."""
        ones = [1] * (weight.dim() - 1)
        return self.log_scale.exp().reshape(-1, *ones)

    def forward(self, weight: Tensor, bias: Tensor) -> tuple[Tensor, Tensor]:
        """Return the weight and bias of the affine layer; cheaper than scaling its output."""
        scaled = bias * self.log_scale.exp() if self.scale_bias else bias
        return weight * self.scale_like(weight), scaled + self.shift


class QuantizedLayer(nn.Module, ABC):
    """A layer with fake-quantized weight and input, (activated) output, or both.

    Args:
        layer: what is quantized.
        weight_spec: grid of the weight.
        activation_spec: grid of its activations.
        quantize_input: quantize the input here; otherwise ``source`` may have done so.
        quantize_output: quantize the output. After a ReLU, the grid has no negative values.
        activation: the activation function that follows. The layer runs it, so that its output can
            be quantized.
        source: the quantizer of an earlier layer that has already quantized the input.

    Once its weight is fixed, the layer sums integer codes, as runtimes do. These sums are the same
    in any order. Float sums would round some values to other codes, and later layers amplify that.
    If the output is quantized too, the bias is rounded to the step of the sums, like the 32-bit
    bias of integer kernels (arXiv 1712.05877). Gradients are computed from the values of the codes.
    """

    input_shift: Tensor | None
    """Subtracted from the input's channels, (C, 1, 1) or (C,); None if each has its own grid."""
    input_scale: Tensor | None
    """Divides the input's channels after the shift, shaped as that."""
    enough_sequences = 1
    """Input scales from fewer calibration sequences leave a margin for other scenes."""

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
        # Its kernel's format is the one that a convolution computes in.
        layout = types.IMAGE_FORMAT if layer.weight.dim() == 4 else torch.contiguous_format
        self.weight = nn.Parameter(
            layer.weight.detach().clone(memory_format=layout), requires_grad=False
        )
        # Always there: β ends up in it.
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
            # Behind ReLU an affine grid would spend codes below zero on nothing.
            rectified = isinstance(activation, nn.ReLU) and activation_spec.grid == "affine"
            grid: Grid = "unsigned" if rectified else activation_spec.grid
            self.output_quantizer = LearnedScaleFakeQuantize(replace(activation_spec, grid=grid))
        shape = self._input_scale_shape(layer)
        self.register_buffer("input_shift", None if shape is None else torch.zeros(shape))
        self.register_buffer("input_scale", None if shape is None else torch.ones(shape))
        self.input_padding = (0, 0, 0, 0)
        """Left, right, above and below, of an input that is shifted."""
        self.scales_input = self.shifts_input = False
        """True if ``input_scale`` isn't 1, ``input_shift`` isn't 0 throughout."""
        self.register_load_state_dict_pre_hook(_restore_rounding)
        self.register_load_state_dict_pre_hook(_default_scaling)
        self.register_load_state_dict_post_hook(_find_scaling)
        self.activation = activation
        self._source = (source,)  # in a tuple: it belongs to another layer
        self.affine: AffineCalibration | None = None
        self.cached_weight: Tensor | None = None
        """The :meth:`rounded_weight` during :func:`~ptq4vm.quantizers.cached_weights`."""
        self.to(self.weight.device)  # what was made here, too

    @property
    def activation_quantizers(self) -> list[LearnedScaleFakeQuantize]:
        """The quantizers of input and output, where present."""
        quantizers = (self.input_quantizer, self.output_quantizer)
        return [quantizer for quantizer in quantizers if quantizer is not None]

    def _input_scale_shape(self, layer: nn.Conv2d | nn.Linear) -> tuple[int, ...] | None:
        # Layers with one grid for all channels gain from a scale for each.
        quantizer = self.input_quantizer
        if quantizer is None or quantizer.log_scale.numel() > 1:
            return None
        if isinstance(layer, nn.Linear):
            return (layer.in_features,)
        depthwise = layer.groups == layer.in_channels == layer.out_channels
        return (layer.in_channels, 1, 1) if layer.groups == 1 or depthwise else None

    @torch.no_grad()
    def scale_input_(self, scale: Tensor, shift: Tensor) -> None:
        """Read (x - shift) / scale instead of x, and adapt weight and bias, in place.

        The float output stays the same up to rounding, and exactly if the shift is 0 and the scale
        a power of two.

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

    def read_from_(self, source: LearnedScaleFakeQuantize) -> None:
        """Take an input that is shifted, scaled and on the grid of this quantizer already."""
        self._source = (source,)
        self.input_quantizer = None
        self.scales_input = self.shifts_input = False

    def scaled_like(self, weight: Tensor) -> Tensor:
        """Return a weight of the float layer as this layer has it, times the input's scale."""
        return weight if self.input_scale is None else weight * self.for_weight(self.input_scale)

    def for_weight(self, channels: Tensor) -> Tensor:
        """Reshape values of the input's channels, as ``input_scale``, to broadcast to weights."""
        return channels if self.weight.shape[1] == len(channels) else channels[:, None]

    @property
    def input_grid(self) -> LearnedScaleFakeQuantize | None:
        """The quantizer on whose grid the layer's input lies; None where that is not known."""
        return self._source[0] if self.input_quantizer is None else self.input_quantizer

    def forward(self, x: Tensor) -> Tensor:  # noqa: D102
        if self.shifts_input:
            x = pad_and_shift(x, self.input_shift, self.input_padding)  # type: ignore[arg-type]
        if self.scales_input:
            x = x * self.input_scale.reciprocal()  # type: ignore[union-attr]
        weight = self.rounded_weight() if self.cached_weight is None else self.cached_weight
        x = self._add_codes(x, weight) if self.adds_codes else self._add_values(x, weight)
        if self.activation is not None:
            x = self.activation(x)
        return x if self.output_quantizer is None else self.output_quantizer(x)

    @property
    def adds_codes(self) -> bool:
        """Whether the layer multiplies and adds integer codes, not their values."""
        fixed = self.weight_quantizer.fixed and self.affine is None
        grid = self.input_grid
        return fixed and grid is not None and grid.on_grid

    def rounded_weight(self) -> Tensor:
        """Return the weight's codes less their zero points, or their values; see `adds_codes`."""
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
        """Return the output for this weight, the layer's bias, and γ and β."""
        return self.multiply(x, *affine(weight, self.bias))

    @abstractmethod
    def as_map(self, x: Tensor) -> Tensor:
        """Return an input or an output of the layer as a map, (B, C, h, w)."""

    @abstractmethod
    def _for_each_output(self, values: Tensor) -> Tensor:
        """Reshape (out channels,) to broadcast against the output."""

    def _add_codes(self, x: Tensor, codes: Tensor) -> Tensor:
        sums = self._sum_codes(x, codes)
        if not torch.is_grad_enabled():
            return sums
        learns = any(parameter.requires_grad for parameter in self.parameters())
        if not x.requires_grad and not learns:
            return sums  # in half the time
        return with_gradient_of(self._add_values(x, self.weight_quantizer(self.weight)), sums)

    @torch.no_grad()
    def _sum_codes(self, x: Tensor, codes: Tensor) -> Tensor:
        if torch.is_autocast_enabled(x.device.type):  # which would round the sums
            with torch.autocast(x.device.type, enabled=False):
                return self._sum_codes(x.float(), codes)
        # Both factors are integers of magnitude below 2^8; their float32 sums are exact up to 2^24.
        if self.input_quantizer is None:
            # The input lies on the grid of source, scale (code - zero point): rounding removes the
            # error of the division.
            x = (x / self.input_grid.scale).round_()  # type: ignore[union-attr]
        else:
            x = self.input_quantizer.codes(x)
        x = self.multiply(x, codes, bias=None)
        step = self._for_each_output(self.accumulator_scale())
        bias = self._for_each_output(self.bias)
        if self.output_quantizer is None:
            return x.mul_(step).add_(bias)
        # The bias in units of the sums, as kernels add it in 32-bit integers.
        return x.add_((bias / step).round_()).mul_(step)

    def accumulator_scale(self) -> Tensor:
        """Return the value of one unit of a sum of products of codes, (out channels,).

        Raises:
            RuntimeError: the grid of the input is not known.
        """
        if self.input_grid is None:
            raise RuntimeError("the grid of the input is not known")
        return self.weight_quantizer.scale.flatten() * self.input_grid.scale.flatten()

    def start_affine(self, *, per_channel: bool, scale_bias: bool = False) -> None:
        """Add γ = 1 and β = 0, one for each output channel or for the layer.

        Args:
            per_channel: one for each output channel.
            scale_bias: γ scales the bias too.
        """
        channels = self.weight.shape[0] if per_channel else 1
        affine = AffineCalibration(channels, scale_bias=scale_bias)
        self.affine = affine.to(self.weight.device)

    @torch.no_grad()
    def fix_(self) -> None:
        """Put the weight on its grid, and bound the zero points, for good, in place."""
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
        # γ scales codes and grid alike, so the codes stay; only their scale changes.
        self.weight_quantizer.absorb_(self.affine.scale_like(self.weight))
        weight, bias = self.affine(self.weight, self.bias)
        self.weight.copy_(weight)
        self.bias.copy_(bias)
        self.affine = None

    @torch.no_grad()
    def shrink_state_(self, state: dict[str, Any], prefix: str) -> None:
        """Take a built-in rounding out of a state dictionary, if it has ended or not begun.

        It has twice the weight's size. Loading starts it anew at the weight, which is rounded if
        the rounding has ended.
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
        """Return a plain layer with this one's rounded weight and its bias."""
        weight = self.weight_quantizer(self.weight)
        bias = self.bias
        if self.affine is not None:
            weight, bias = self.affine(weight, bias)
        if self.input_scale is not None and self.input_shift is not None:
            weight = weight / self.for_weight(self.input_scale)
            shift_products = weight * self.for_weight(self.input_shift)
            bias = bias - shift_products.flatten(1).sum(1)
        layer = self._plain()
        layer.load_state_dict({"weight": weight, "bias": bias})
        return layer

    @abstractmethod
    def _plain(self) -> nn.Module:
        """Return a plain layer of the same shape, of any values."""


def _restore_rounding(layer: QuantizedLayer, state: dict[str, Any], prefix: str, *_: Any) -> None:
    """Add what :meth:`QuantizedLayer.shrink_state_` has taken out."""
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
        """Geometry of the convolution of the quantized input, padded before if it is shifted."""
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

    def _for_each_output(self, values: Tensor) -> Tensor:
        return values.reshape(-1, 1, 1)

    def _plain(self) -> nn.Conv2d:
        outputs, inputs, *kernel = self.weight.shape
        return nn.Conv2d(inputs * self.geometry.groups, outputs, kernel, *self.geometry)  # type: ignore[arg-type]


class QuantizedLinear(QuantizedLayer):
    """A quantized linear layer over the last dimension; arguments as in :class:`QuantizedLayer`."""

    def multiply(self, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:  # noqa: D102
        return F.linear(x, weight, bias)

    def as_map(self, x: Tensor) -> Tensor:  # noqa: D102
        # One map of all rows: the first dimension may count windows or tokens, and not frames.
        return x.reshape(1, -1, 1, x.shape[-1]).permute(0, 3, 1, 2)

    def _for_each_output(self, values: Tensor) -> Tensor:
        return values

    def _plain(self) -> nn.Linear:
        return nn.Linear(self.weight.shape[1], self.weight.shape[0])
