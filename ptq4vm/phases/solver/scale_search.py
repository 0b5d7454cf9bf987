"""Searches for input scales by measuring the output error on a subset of calibration frames."""

import math
from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional as F

from ptq4vm.quantizers import Observer, QuantizedLayer, QuantizedLinear, QuantSpec, WeightQuantizer
from ptq4vm.quantizers.functional import choose_qparams, dequantize_tensor, quantize_tensor
from ptq4vm.quantizers.observers import find_range

EXPONENTS = (0.0, 0.25, 0.5, 0.75, 1.0)
_VALUES, _LEAST_FRAMES, _MOST_FRAMES = 2**19, 4, 128
"""Approximate number of input values kept per layer for the search, and the frame count limits."""
_OUTPUTS = 64
"""Approximate number of output channels to compare; each one costs a range search."""
_LEAST_REACH = 1e-3
_SOLVED_REACH, _SOLVED_POOLED_REACH = 1 / 32, 1 / 4
"""Minimum relative channel range for the solver, whose few frames may understate a range."""
_RANGE_EXPONENT = 0.9
"""With 4 bits, inputs of solved layers are scaled by this power of each channel's range."""
_RANGE_SAMPLES, _LEAST_RANGE = 4096, 1 / 64
"""Approximate samples per channel, and the minimum channel range relative to the largest."""
_SOLVED_ERROR = 0.3
"""Assumed error of GPTQ weights, as a fraction of the round-to-nearest error."""
_ABOVE_ZERO = torch.finfo(torch.float32).tiny
"""Range assigned to a constant input, to avoid dividing by zero."""
_LEAST_SCALE = 2.0**-10
_ZEROS = 0.01
"""Channels with at least this fraction of exact zeros are not shifted."""
GAIN = 0.95
"""A scale or a shift is used only if it cuts the layer's error to less than this fraction."""


class InputScale(NamedTuple):
    """Scale and shift of the channels of a layer's input, C values each."""

    scale: Tensor
    shift: Tensor


class ObservedInputs:
    """Sampled inputs of a layer, with per-channel ranges and fractions of zeros, (C, 1, 1)."""

    def __init__(self) -> None:
        self.low = torch.tensor(torch.inf)
        self.high = torch.tensor(-torch.inf)
        self.frames: list[Tensor] = []
        """Sampled inputs, evenly spread over all calls, (1, C, h, w) each."""
        self._zeros = torch.zeros(())
        self._calls = 0
        self._every = 1

    @property
    def zeros(self) -> Tensor:
        """Fraction of exact zeros per channel."""
        return self._zeros / self._calls

    def add(self, x: Tensor) -> None:
        """Add an input, (B, C, h, w)."""
        channels = x.transpose(0, 1).reshape(x.shape[1], 1, 1, -1)
        low, high = channels.aminmax(dim=-1)
        self.low = torch.minimum(low, self.low)
        self.high = torch.maximum(high, self.high)
        zeros = (channels == 0).float().mean(-1)
        self._zeros = zeros + self._zeros
        # A layer may be called for maps of several sizes. Only maps of the first size are compared.
        has_first_size = not self.frames or x.shape[1:] == self.frames[0].shape[1:]
        if self._calls % self._every == 0 and has_first_size:
            self.frames.append(x[:1].clone())
        self._calls += 1
        if len(self.frames) > _most_frames(x):
            self.frames = self.frames[::2]
            self._every *= 2

    def join_(self, gather: Callable[[Any], list[Any]], device: torch.device) -> None:
        """Merge the observations of all ranks, keeping only as many frames as one rank would."""
        parts = gather((self._calls, self.low, self.high, self._zeros, self.frames))
        if len(parts) == 1 or not any(part[0] for part in parts):
            return
        calls, lows, highs, zeros, frames = zip(*(part for part in parts if part[0]), strict=True)
        self._calls = sum(calls)
        self.low = torch.stack(lows).amin(0).to(device)
        self.high = torch.stack(highs).amax(0).to(device)
        self._zeros = torch.stack(zeros).sum(0).to(device)
        joined = [x for own in frames for x in own if x.shape == frames[0][0].shape]
        every = math.ceil(len(joined) / _most_frames(joined[0]))
        self.frames = [x.to(device) for x in joined[::every]]


def _most_frames(x: Tensor) -> int:
    return min(max(_VALUES // x[0].numel(), _LEAST_FRAMES), _MOST_FRAMES)


def scale_by_range(observer: Observer) -> InputScale:
    """Return a scale and shift that roughly map each channel's best range to a common range."""
    # Ignore the exact extremes: among so few samples, they would widen every range.
    samples, spec = torch.cat(observer.samples, 1), observer.spec
    low, high = find_range(samples[:, :: samples.shape[1] // _RANGE_SAMPLES | 1], spec)
    steps, zero_points = choose_qparams(low, high, spec.quant_min, spec.quant_max, spec.grid)
    scale = (steps / steps.max()).clamp(min=_LEAST_RANGE) ** _RANGE_EXPONENT
    common_steps = scale * steps.max()
    # Shift by whole steps, so that 0 stays close to a quantization level.
    shift = -(zero_points * steps / common_steps).round() * common_steps
    return InputScale(scale.view(-1, 1, 1), shift.view(-1, 1, 1))


def search_scale(
    layer: QuantizedLayer, weight: Tensor, inputs: ObservedInputs, *, solved: bool
) -> InputScale | None:
    """Return the best scale and shift on the sampled frames; None if they gain too little.

    Args:
        layer: the layer whose input is scaled.
        weight: concatenated weights of all layers that share the scale.
        inputs: the layer's observed inputs.
        solved: the weights will be solved, not rounded to nearest.
    """
    x = torch.cat(inputs.frames)
    low, high = inputs.low, inputs.high
    if any(layer.input_padding):  # the zero padding is shifted too
        low = low.clamp(max=0)
        high = high.clamp(min=0)
    weight = subsample_outputs(weight, x.shape[1])
    multiply: Callable[..., Tensor] = layer.multiply
    if isinstance(layer, QuantizedLinear):  # its inputs are kept as maps
        weight, multiply = weight[..., None, None], F.conv2d

    @cache
    def float_output(shift: Tensor) -> Tensor:
        """Return the float layer's output, which is the same for all scales."""
        return multiply(x - shift, weight, None)

    @cache
    def reach(shift: Tensor) -> Tensor:
        reaches = relative_absmax(low, high, shift)
        if not solved:
            return reaches
        return reaches.clamp(min=_SOLVED_POOLED_REACH if x[0, 0].numel() == 1 else _SOLVED_REACH)

    def scale_by_reach(shift: Tensor, exponent: float) -> InputScale:
        return InputScale(reach(shift).pow(exponent).clamp(min=_LEAST_SCALE), shift)

    def measure_errors(candidates: list[InputScale]) -> list[float]:
        """Return the squared error of the layer's output for each candidate."""
        weights = [weight * layer.for_weight(candidate.scale) for candidate in candidates]
        rounded = _round_weights(weights, layer.weight_quantizer.spec)
        if solved:
            rounded = [a.lerp(b, _SOLVED_ERROR) for a, b in zip(weights, rounded, strict=True)]
        errors = []
        for candidate, rounded_weight in zip(candidates, rounded, strict=True):
            rounded_x = _round_input(x, candidate, layer.activation_spec)
            output = multiply(rounded_x, rounded_weight, None)
            errors.append(F.mse_loss(output, float_output(candidate.shift)))
        return torch.stack(errors).tolist()

    # Depthwise outputs each have their own weight scale, so full scaling adds no weight error.
    exponents = (1.0,) if layer.weight.shape[1] == 1 else EXPONENTS
    # Choose the shift first, at one exponent. A full grid search takes twice as long and gives
    # nearly the same result.
    first_exponent = exponents[len(exponents) // 2]
    no_shift = torch.zeros_like(low)
    shifts = [no_shift]
    if may_shift(layer):
        shifts += centres(low, high, x.mean((0, 2, 3)).view_as(low), inputs.zeros)
    shifted = [scale_by_reach(shift, first_exponent) for shift in shifts]
    best, least_error = shifted[0], math.inf
    for candidate, error in zip(shifted, measure_errors(shifted), strict=True):
        if error < GAIN * least_error:
            best, least_error = candidate, error

    other_exponents = [exponent for exponent in exponents if exponent != first_exponent]
    scaled = [scale_by_reach(best.shift, exponent) for exponent in other_exponents]
    unchanged = InputScale(torch.ones_like(no_shift), no_shift)
    errors = measure_errors([*scaled, unchanged])
    unchanged_error = errors.pop()
    for candidate, error in zip(scaled, errors, strict=True):
        if error < least_error:
            best, least_error = candidate, error
    return best if least_error < GAIN * unchanged_error else None


def subsample_outputs(weight: Tensor, channels: int) -> Tensor:
    """Subsample a weight's output channels evenly; a grouped convolution keeps them all."""
    return weight[:: max(1, len(weight) // _OUTPUTS)] if weight.shape[1] == channels else weight


def may_shift(layer: QuantizedLayer) -> bool:
    """Return False for a padded 8-bit input, where a shift needs slow, explicit padding."""
    return not any(layer.input_padding) or layer.activation_spec.bits < 8


def centres(low: Tensor, high: Tensor, mean: Tensor, zeros: Tensor) -> list[Tensor]:
    """Return the candidate shifts, midrange and mean; channels with many zeros get no shift."""
    return [torch.where(zeros < _ZEROS, centre, 0.0) for centre in ((low + high) / 2, mean)]


def relative_absmax(low: Tensor, high: Tensor, shift: Tensor) -> Tensor:
    """Return r, each channel's absolute maximum after the shift, relative to the largest."""
    reach = torch.maximum(high - shift, shift - low)
    reach = reach.clamp(min=reach.max() * _LEAST_REACH).clamp(min=_ABOVE_ZERO)
    return reach / reach.max()


def _round_weights(weights: list[Tensor], spec: QuantSpec) -> list[Tensor]:
    """Round weights of the same shape to nearest, each with its own qparams."""
    if spec.granularity != "per_channel" or spec.range_method != "mse":
        return [WeightQuantizer(weight, spec)(weight) for weight in weights]
    # This search treats each channel separately. One search for all weights saves kernel launches.
    joined = torch.cat(weights)
    return list(WeightQuantizer(joined, spec)(joined).chunk(len(weights)))


def _round_input(x: Tensor, input_scale: InputScale, spec: QuantSpec) -> Tensor:
    """Shift and scale an input, then fake-quantize it with freshly calibrated qparams."""
    x = (x - input_scale.shift) / input_scale.scale
    observer = Observer(spec)
    observer.observe(x)
    scale, zero_point = observer.search_qparams()
    codes = quantize_tensor(x, scale, zero_point, spec.quant_min, spec.quant_max)
    return dequantize_tensor(codes, scale, zero_point)
