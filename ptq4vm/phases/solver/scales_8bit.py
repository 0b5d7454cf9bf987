"""Input scales for solved 8-bit layers, chosen by the expected error in unseen scenes.

An 8-bit range covers all observed values, so its error follows from the channel extremes. If the
error were measured on the calibration frames, the most aggressive scales would always win, and
would clip in other scenes.
"""

from collections.abc import Sequence
from dataclasses import replace
from itertools import product

import torch
from torch import Tensor

from ptq4vm.phases.solver.channel_stats import Channels, expected_errors, input_gains
from ptq4vm.phases.solver.headroom import HEADROOM_FACTORS
from ptq4vm.phases.solver.scale_search import (
    EXPONENTS,
    GAIN,
    InputScale,
    centres,
    may_shift,
    relative_absmax,
    subsample_outputs,
)
from ptq4vm.quantizers import QuantizedLayer, WeightQuantizer

_SAFE_MIN_RANGE, _AGGRESSIVE_MIN_RANGE, _AGGRESSIVE_GAIN = 1 / 8, 1 / 64, 1 / 4
"""Lower bounds on a channel's range, relative to the largest channel.

A channel that is small in all calibration sequences may be larger elsewhere, by an unknown amount.
The bound is therefore 1/8, unless a bound of 1/64 cuts the squared error to a quarter.
"""
_MOST_MARGIN = 2.0
"""Maximum safety factor on channel ranges, for small calibration sets that may lack variety."""
_SOLVED_ERROR = 0.4
"""Assumed error of GPTQ weights, as a fraction of the round-to-nearest error."""


def estimate_scale(layer: QuantizedLayer, weight: Tensor, channels: Channels) -> InputScale | None:
    """Return the scale and shift with the least expected error; None if they gain too little.

    Args:
        layer: the layer whose input is scaled.
        weight: concatenated weights of all layers that share the scale.
        channels: statistics of the layer's input.
    """
    high, negated_low = channels.reach.amax(0)
    weight = subsample_outputs(weight, len(high)).cpu()
    unchanged = InputScale(torch.ones_like(high), torch.zeros_like(high))
    shifts = [unchanged.shift]
    if may_shift(layer):
        shifts += centres(-negated_low, high, channels.mean, channels.zeros)
    exponents: Sequence[float] = EXPONENTS
    gains = {_SAFE_MIN_RANGE: GAIN, _AGGRESSIVE_MIN_RANGE: _AGGRESSIVE_GAIN}
    if weight.shape[1] == 1:  # depthwise: the per-output weight scales absorb the input scale
        exponents, gains = (1.0,), {_AGGRESSIVE_MIN_RANGE: GAIN}
    margin = min(max(layer.enough_sequences / len(channels.reach), 1.0), _MOST_MARGIN)
    best, least_error = None, _error(layer, weight, channels, unchanged)
    for least_reach, gain in gains.items():
        limit = gain * least_error
        for shift, exponent in product(shifts, exponents):
            reach = (margin * relative_absmax(-negated_low, high, shift)).clamp(least_reach, 1)
            candidate = InputScale(reach**exponent, shift)
            error = _error(layer, weight, channels, candidate)
            if error < limit:
                best, least_error, limit = candidate, error, GAIN * error
    return best


def _error(
    layer: QuantizedLayer, weight: Tensor, channels: Channels, candidate: InputScale
) -> float:
    """Return the expected squared error of the output, from rounding inputs and weights."""
    scale, shift = candidate
    scaled = channels._replace(reach=(channels.reach - torch.stack([shift, -shift])) / scale)
    ends = scaled.reach.amax((0, 2)).clamp(min=0)
    if layer.activation_spec.grid == "symmetric":
        ends = ends.max().expand(2)
    ends = HEADROOM_FACTORS[:, None] * ends
    steps = ends.sum(1, keepdim=True) / (2**layer.activation_spec.bits - 1)
    gains = input_gains(weight, len(scale)) * scale.square()
    error = expected_errors(scaled, ends[..., None], steps, gains).min()
    if weight.shape[1] < len(scale):
        return float(error)
    spec = replace(layer.weight_quantizer.spec, range_method="minmax")
    scaled_weight = weight * scale.view(-1, *[1] * (weight.dim() - 2))
    weight_steps = WeightQuantizer(scaled_weight, spec).scale
    variance = (channels.variance / scale.square()).sum()  # the bias absorbs the mean error
    noise = weight_steps.square().sum() / 12 * weight[0, 0].numel() * variance
    return float(error + _SOLVED_ERROR**2 * noise)
