"""Calibration of quantization ranges from observed values."""

import copy
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from itertools import zip_longest
from typing import Any, Self

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from ptq4vm.errors import PTQ4VMError
from ptq4vm.quantizers.functional import choose_qparams, quantize_tensor
from ptq4vm.settings.choices import find_class
from ptq4vm.settings.qconfig import QuantSpec
from ptq4vm.utils.threads import one_thread

_SAMPLES_PER_CALL, _SAMPLES_PER_ROW = 4096, 64
_SEARCH_SAMPLES, _SEARCH_SAMPLES_PER_ROW = 32768, 2048
_SEARCH_ROWS, _STEPS = 64, 40
_SEARCHED_AT_ONCE = 2**16
_SEARCHED_AT_ONCE_ON_GPU = 2**24
"""Values per chunk on a GPU (64 MB). With CPU-sized chunks, kernel launches would dominate."""

_MAX_SCALE_RATIO = 64


class Observer:
    """Observer of a tensor's values over many frames, in bounded memory.

    The observer chooses qparams per tensor or per channel. It tracks the exact minimum and maximum,
    and keeps an evenly strided sample of each call, on the device of the values.
    """

    def __init__(self, spec: QuantSpec) -> None:
        self.spec = spec
        self.low: Tensor | None = None
        self.high: Tensor | None = None
        self.samples: list[Tensor] = []

    def observe(self, x: Tensor) -> None:
        """Observe x, any shape; (B, C, ...) for per-channel grids."""
        x = x.detach()
        if self.spec.granularity == "per_channel":
            rows = x.transpose(0, 1).flatten(1)
        else:
            rows = x.reshape(1, -1)
        low, high = rows.amin(1), rows.amax(1)
        self.low = low if self.low is None else torch.minimum(self.low, low)
        self.high = high if self.high is None else torch.maximum(self.high, high)

        samples_a_row = max(_SAMPLES_PER_CALL // len(rows), _SAMPLES_PER_ROW)
        stride = max(1, rows.shape[1] // samples_a_row)
        # An odd stride shares no factor with power-of-two widths, so it visits all columns.
        stride |= 1
        # Copied, since a view would keep all of x in memory.
        self.samples.append(rows[:, ::stride].clone())

    def calculate_qparams(self) -> tuple[Tensor, Tensor]:
        """Return scale and zero point, (1,) or (C,) each, on the device of the samples.

        Raises:
            PTQ4VMError: As for :func:`calculate_qparams`.
        """
        return calculate_qparams([self])[0]

    def extremes(self) -> tuple[Tensor, Tensor]:
        """Return the lowest and the highest value of each row; raise if none was observed."""
        if self.low is None or self.high is None:
            raise PTQ4VMError(
                "No calibration frame reached this quantizer. Check that its layer is executed."
            )
        return self.low, self.high

    def search_qparams(self) -> tuple[Tensor, Tensor]:
        """Return :meth:`calculate_qparams` without its checks, which wait for a GPU."""
        low, high = self.extremes()
        values = torch.cat(self.samples, dim=1)
        stride = _search_stride(*values.shape)
        # The sample may miss the extremes, which bound the search.
        values = torch.cat([values[:, ::stride], low[:, None], high[:, None]], dim=1)
        low, high = find_range(values, self.spec)
        scale, zero_point = choose_qparams(
            low, high, self.spec.quant_min, self.spec.quant_max, self.spec.grid
        )
        # Limit how small a scale can be: a channel with a narrow range may exceed it in other
        # scenes.
        return scale.clamp(min=scale.max() / _MAX_SCALE_RATIO), zero_point

    def thinned(self, counts: Sequence[Sequence[int]], place: int) -> Self:
        """Return a copy with only the samples that the range search uses after merging.

        Args:
            counts: for each observer passed to :func:`merge_observers`, the number of samples per
                row that each call added.
            place: index of this observer in ``counts``.
        """
        if not self.samples:
            return self
        stride = _search_stride(len(self.samples[0]), sum(map(sum, counts)))
        thinned = copy.copy(self)
        thinned.samples = []
        position = 0  # index into the merged samples
        for call, counts_of_call in enumerate(zip_longest(*counts, fillvalue=0)):
            for number, count in enumerate(counts_of_call):
                if number == place and count > 0:
                    used = self.samples[call][:, -position % stride :: stride]
                    thinned.samples.append(used.clone())  # Pickling a view sends its full storage.
                position += count
        return thinned


def calculate_qparams(observers: Sequence[Observer]) -> list[tuple[Tensor, Tensor]]:
    """Return scale and zero point for each observer. This waits for their device only once.

    Raises:
        PTQ4VMError: No value was observed, a value is not finite, or an unsigned grid would clip
            negative values.
    """
    checks = []
    for observer in observers:
        low, high = observer.extremes()
        # Negative values within half a step round to zero on any grid.
        half_step = high / (2 * observer.spec.quant_max)
        is_finite = torch.cat([low, high]).isfinite().all()
        checks.append(torch.stack([is_finite, (low < -half_step.abs()).any()]))
    results = torch.stack(checks).tolist() if checks else []
    for observer, (is_finite, is_negative) in zip(observers, results, strict=True):
        if not is_finite:
            raise PTQ4VMError(
                "The activations contain NaN or infinity. Check the weights and the frames."
            )
        if is_negative and observer.spec.grid == "unsigned":
            raise PTQ4VMError(
                "activation_grid unsigned can't represent this network's negative activations "
                f"(down to {float(observer.extremes()[0].min()):.3g}). Choose affine, which is "
                "unsigned wherever that fits."
            )
    return [observer.search_qparams() for observer in observers]


def _search_stride(rows: int, samples: int) -> int:
    """Return the stride at which the range search subsamples each row."""
    searched = max(_SEARCH_SAMPLES, rows * _SEARCH_SAMPLES_PER_ROW)
    return max(1, rows * samples // searched)


def merge_observers(observers: list[Observer]) -> Observer:
    """Merge observers, interleaving their calls.

    If n workers observe every n-th sequence each, the result equals one observer of all sequences
    in order.
    """
    merged = Observer(observers[0].spec)
    lows, highs, samples = [], [], []
    for observer in observers:
        if observer.low is not None and observer.high is not None:
            lows.append(observer.low)
            highs.append(observer.high)
            samples.append(observer.samples)
    if lows:
        merged.low = torch.stack(lows).amin(0)
        merged.high = torch.stack(highs).amax(0)
    for call in zip_longest(*samples):
        merged.samples.extend(sample for sample in call if sample is not None)
    return merged


def gather_observer(
    observer: Observer, gather: Callable[[Any], list[Any]], device: torch.device
) -> Observer:
    """Return an observer with the values of all ranks, on this rank's device; a collective call."""
    parts = []
    for values in gather((observer.low, observer.high, observer.samples)):
        part = Observer(observer.spec)
        part.low, part.high, part.samples = tree_map_only(Tensor, lambda x: x.to(device), values)
        parts.append(part)
    return merge_observers(parts)


class RangeFinder(ABC):
    """Base class for custom range calibration. Pass the class path as ``range_method``.

    Example:
        >>> class SigmaRange(RangeFinder):
        ...     def __init__(self, sigmas: float = 4.0) -> None:
        ...         self.sigmas = sigmas
        ...
        ...     def find_range(self, values, spec):
        ...         mean, reach = values.mean(1), self.sigmas * values.std(1)
        ...         return mean - reach, mean + reach
    """

    @abstractmethod
    def find_range(self, values: Tensor, spec: QuantSpec) -> tuple[Tensor, Tensor]:
        """Return lowest and highest value to represent, (N,) each.

        Args:
            values: (N, samples), one row per range. The rows hold the channels of a weight, or
                activation samples from all calibration frames, including the exact minimum and
                maximum.
            spec: the quantization scheme.
        """


def find_range(values: Tensor, spec: QuantSpec) -> tuple[Tensor, Tensor]:
    """Return the range of each row of ``values`` (N, samples) by the spec's method.

    Returns:
        Lowest and highest value, (N,) each.
    """
    if spec.range_method == "minmax":
        return values.amin(1), values.amax(1)
    if spec.range_method == "percentile":
        # torch.quantile is limited to rows of 16 million values.
        ordered = values.sort(1).values
        last = values.shape[1] - 1
        cut = round(0.0005 * last)
        return ordered[:, cut], ordered[:, last - cut]
    if spec.range_method != "mse":
        custom_class, arguments = find_class(spec.range_method, RangeFinder)
        return custom_class(**arguments).find_range(values, spec)  # type: ignore[no-any-return]
    if not values.is_cpu:
        return _search_mse(values, spec)
    lows, highs = [], []
    # Search a few rows at a time, so that they stay in the CPU cache across candidates. Waking
    # other threads would take longer than each of these small operations.
    with one_thread():
        for rows in values.split(_SEARCH_ROWS):
            low, high = _search_mse(rows, spec)
            lows.append(low)
            highs.append(high)
    return torch.cat(lows), torch.cat(highs)


def _search_mse(values: Tensor, spec: QuantSpec) -> tuple[Tensor, Tensor]:
    """Shrink both ends alternately, keeping the range with the least squared error."""
    low, high = values.amin(1), values.amax(1)
    fractions = torch.linspace(1.0, 1 / _STEPS, _STEPS, device=values.device).to(values.dtype)
    # Search coarse to fine: try every n-th fraction, then the neighbours of the best one. At 4 bits
    # or fewer the error has local minima in between, so try all fractions.
    stride = round(_STEPS**0.5) if spec.bits > 4 else 1
    nearby_offsets = torch.arange(1 - stride, stride, device=values.device)[:, None]
    # The best low and high depend on each other, so optimize each end twice.
    ends = ["both"] if spec.grid == "symmetric" else ["high", "low", "high", "low"]
    for end in ends:
        lows, highs = _shrink(low, high, end, fractions[::stride, None])
        # On a tie, argmin picks the widest range.
        best = _range_errors(values, lows, highs, spec).argmin(0, keepdim=True)
        if stride > 1:
            nearby = (best * stride + nearby_offsets).clamp(0, _STEPS - 1)
            lows, highs = _shrink(low, high, end, fractions[nearby])
            best = _range_errors(values, lows, highs, spec).argmin(0, keepdim=True)
        low = lows.gather(0, best)[0]
        high = highs.gather(0, best)[0]
    return low, high


def _shrink(low: Tensor, high: Tensor, end: str, fractions: Tensor) -> tuple[Tensor, Tensor]:
    """Return ranges with one end or both multiplied by the fractions, (candidates, rows) each."""
    shape = (len(fractions), len(low))
    lows = low.expand(shape) if end == "high" else low * fractions
    highs = high.expand(shape) if end == "low" else high * fractions
    return lows, highs


def _range_errors(values: Tensor, lows: Tensor, highs: Tensor, spec: QuantSpec) -> Tensor:
    """Return the error of each row of values in its candidate ranges, (candidates, rows)."""
    scales, zero_points = choose_qparams(lows, highs, spec.quant_min, spec.quant_max, spec.grid)
    # On a CPU, evaluate only as many candidates at once as fit in the cache.
    at_once = _SEARCHED_AT_ONCE if values.is_cpu else _SEARCHED_AT_ONCE_ON_GPU
    grids_at_once = min(max(1, at_once // values.numel()), len(scales))
    # Reuse one buffer. Allocating memory for every candidate takes three times as long.
    buffer = values.new_empty(grids_at_once, *values.shape)
    errors = []
    for start in range(0, len(scales), grids_at_once):
        scale = scales[start : start + grids_at_once, :, None]
        zero_point = zero_points[start : start + grids_at_once, :, None]
        differences = buffer[: len(scale)]
        quantize_tensor(values, scale, zero_point, spec.quant_min, spec.quant_max, out=differences)
        differences.sub_(zero_point).mul_(scale).sub_(values)
        errors.append(torch.linalg.vector_norm(differences, dim=2))
    return errors[0] if len(errors) == 1 else torch.cat(errors)
