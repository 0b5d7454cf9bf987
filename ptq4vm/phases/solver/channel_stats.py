"""Per-sequence ranges of activation channels, and their expected quantization error."""

from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ptq4vm.models.devices import read_together
from ptq4vm.quantizers import QuantizedLayer

_SAMPLES = 512
"""Approximate number of pixels sampled per call to estimate means."""
_CLIPPED_PIXELS = 8
"""Assumed number of clipped pixels when a channel's maximum exceeds the range."""


class Channels(NamedTuple):
    """Statistics of the C channels of an activation, on the CPU."""

    reach: Tensor
    """Highest value and negated lowest value in each sequence, (sequences, 2, C)."""
    mean: Tensor
    variance: Tensor
    zeros: Tensor
    """Fraction of exact zeros. Its shape is (C,), like ``mean`` and ``variance``."""
    pixels: int
    """Number of values per channel in one call."""


def measure_channels(
    readers: Mapping[nn.Module, QuantizedLayer],
    run: Callable[[], object],
    sequences: int,
    gather: Callable[[Any], list[Any]],
) -> dict[nn.Module, Channels]:
    """Return the input statistics of modules, over the sequences of all ranks.

    Args:
        readers: maps each module to measure, a layer or a quantizer, to its layer.
        run: runs the block over this rank's sequences, one at a time.
        sequences: number of sequences on this rank.
        gather: all-gather function.
    """
    calls: dict[nn.Module, list[Tensor]] = defaultdict(list)
    pixels = {}

    def keep(reader: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        rows = readers[reader].as_map(inputs[0]).movedim(1, -1).flatten(0, 2)
        if len(rows) > 0:
            some = rows[:: len(rows) // _SAMPLES | 1]
            variance, mean = torch.var_mean(some, 0, correction=0)
            zeros = (some == 0).float().mean(0)
            calls[reader].append(torch.stack([rows.amax(0), -rows.amin(0), mean, variance, zeros]))
            pixels[reader] = len(rows)

    with ExitStack() as hooks:
        for reader in readers:
            hooks.enter_context(reader.register_forward_pre_hook(keep))
        run()
    own = read_together({reader: torch.stack(values) for reader, values in calls.items()})
    measured = {}
    parts = gather([(own.get(reader), sequences, pixels.get(reader)) for reader in readers])
    for reader, *of_processes in zip(readers, *parts, strict=True):
        if found := [part for part in of_processes if part[0] is not None]:
            by_sequence = [x for values, count, _ in found for x in values.tensor_split(count)]
            measured[reader] = _summarize([x for x in by_sequence if len(x)], found[0][2])
    return measured


def _summarize(sequences: list[Tensor], pixels: int) -> Channels:
    """Aggregate per-call statistics, given as one (calls, 5, C) tensor per sequence."""
    reach = torch.stack([calls[:, :2].amax(0) for calls in sequences])
    means, variances, zeros = torch.cat(sequences)[:, 2:].unbind(1)
    variance = variances.mean(0) + means.var(0, correction=0)
    return Channels(reach, means.mean(0), variance, zeros.mean(0), pixels)


def expected_errors(channels: Channels, ends: Tensor, steps: Tensor, gains: Tensor) -> Tensor:
    """Return the expected MSE in unseen scenes for each of N candidate ranges, (N,).

    Clipping is a leave-one-out estimate. In each channel, the most extreme sequence exceeds the
    range of the other sequences by some amount. Unseen scenes are assumed to exceed the whole
    observed range by the same amount, and equally often.

    Args:
        channels: statistics of the activation.
        ends: maximum and negated minimum of each range, (N, 2, C or 1).
        steps: quantization step of each range, (N, C or 1).
        gains: squared error of the output for an error of 1 in each channel, (C,).
    """
    sequences = len(channels.reach)
    largest_two = channels.reach.topk(min(2, sequences), dim=0).values
    excess = (2 * largest_two[0] - largest_two[-1] - ends).clamp(min=0)
    clipped_fraction = min(channels.pixels, _CLIPPED_PIXELS) / (channels.pixels * sequences)
    return ((clipped_fraction * excess.square().sum(1) + steps.square() / 12) * gains).sum(1)


def input_gains(weight: Tensor, channels: int) -> Tensor:
    """Return the sum of the squared weights that read each input channel, (channels,)."""
    groups = channels // weight.shape[1]
    by_group = weight.reshape(groups, len(weight) // groups, weight.shape[1], -1)
    return by_group.square().sum((1, 3)).flatten().cpu()
