"""Finds outlier sequences, whose huge activations would inflate the quantization ranges.

Where a network is confident, as on a plain wall, its activations can be fifty times larger than
usual. Alpha saturates there, so these outliers can be clipped. A transformer's outliers must be
kept, though. Only the alpha error tells the two kinds apart; a layer's output error doesn't.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial

import torch
from torch import Tensor, nn

from ptq4vm.calibration.activation_cache import ActivationCache
from ptq4vm.graph import quantized_layers, run_blocks
from ptq4vm.utils import distributed

_OUTLIER_FACTOR, _TYPICAL_QUANTILE = 4, 0.25
"""A sequence is an outlier if its range exceeds this factor times this quantile of all ranges."""
_FEWEST_SEQUENCES, _MOST_TRIED = 4, 8
_BITS = 8
_CLIPPING_FRACTION = 0.25
"""Maximum fraction of the alpha error that clipping may cause with the narrowed ranges."""

_Hook = Callable[[nn.Module, tuple[Tensor, ...]], Tensor | None]


@torch.no_grad()
def find_outlier_sequences(cache: ActivationCache) -> dict[str, list[int]]:
    """Return this rank's outlier sequences by block; the solver skips them.

    All ranks decide together, based on all sequences.

    The result is empty if clipping the outliers to the range of the other sequences harms their
    alpha. It is also empty if any activation has fewer than 8 bits, since such quantizers clip
    outliers anyway.
    """
    names = {layer: name for name, layer in quantized_layers(cache.networks["quantized"]).items()}
    is_coarse = any(layer.activation_spec.bits < _BITS for layer in names)
    count = sum(distributed.gather(cache.store.num_sequences))
    if is_coarse or count < _FEWEST_SEQUENCES:
        return {}
    floats = {layer: cache.networks["float"].get_submodule(name) for layer, name in names.items()}
    reach = _measure_ranges(cache, [*floats.values()])

    outlier_indices: dict[str, list[int]] = {}
    narrow: dict[nn.Module, Tensor] = {}
    # An outlier stays excluded in later blocks, or their weights would be fitted to undo clipping.
    is_outlier = torch.zeros(count, dtype=torch.bool)
    for block, quantized in cache.layers.items():
        layers = [floats[layer] for layer in quantized]
        for layer in layers:
            spans = reach[layer].sum(1)
            more = is_outlier | (spans > _OUTLIER_FACTOR * spans.quantile(_TYPICAL_QUANTILE))
            if (~more).float().mean() >= _TYPICAL_QUANTILE:
                is_outlier = more
        if is_outlier.any():
            outlier_indices[block] = is_outlier.nonzero().flatten().tolist()
            narrow |= {layer: reach[layer][~is_outlier].amax(0) for layer in layers}
    earliest_first = [
        *dict.fromkeys(number for numbers in outlier_indices.values() for number in numbers)
    ]
    if not _can_clip(cache, narrow, _local_indices(earliest_first[:_MOST_TRIED])):
        return {}
    return {block: _local_indices(numbers) for block, numbers in outlier_indices.items()}


def _local_indices(numbers: list[int]) -> list[int]:
    """Convert global sequence indices to local ones, dropping other ranks' sequences."""
    rank, count = distributed.rank(), distributed.world_size()
    return [number // count for number in numbers if number % count == rank]


def _measure_ranges(cache: ActivationCache, layers: Sequence[nn.Module]) -> dict[nn.Module, Tensor]:
    """Return each layer's input maximum and negated minimum, (sequences, 2), both at least 0."""
    count = cache.store.num_sequences
    reach = {layer: torch.zeros(count, 2, device=cache.store.device) for layer in layers}

    def keep(number: int, layer: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        if inputs[0].numel() > 0:
            reach[layer][number].clamp_(min=torch.stack([inputs[0].amax(), -inputs[0].amin()]))

    for number in range(count):
        _matte(cache, number, layers, partial(keep, number))
    by_sequence = torch.stack([*reach.values()], 1).tolist()
    of_all = torch.tensor(distributed.gather_shards(by_sequence))
    return dict(zip(reach, of_all.unbind(1), strict=True))


def _can_clip(
    cache: ActivationCache, reach: Mapping[nn.Module, Tensor], sequences: list[int]
) -> bool:
    """Return whether the alpha error with these ranges comes from rounding, not from clipping."""

    def clip(layer: nn.Module, inputs: tuple[Tensor, ...]) -> Tensor:
        high, negated_low = reach[layer].tolist()
        return inputs[0].clamp(-negated_low, high)

    def quantize(layer: nn.Module, inputs: tuple[Tensor, ...]) -> Tensor:
        step = float(reach[layer].sum()) / (2**_BITS - 1) or 1.0
        return clip(layer, inputs).div_(step).round_().mul_(step)

    clipping_error = whole_error = 0.0
    for number in sequences:
        exact = _matte(cache, number)
        clipping_error += float((_matte(cache, number, reach, clip) - exact).abs().mean())
        whole_error += float((_matte(cache, number, reach, quantize) - exact).abs().mean())
    return sum(distributed.gather(clipping_error - _CLIPPING_FRACTION * whole_error)) < 0


def _matte(
    cache: ActivationCache,
    number: int,
    layers: Iterable[nn.Module] = (),
    hook: _Hook = lambda *_: None,
) -> Tensor:
    """Return the float network's alpha of a sequence, with a hook on the inputs of some layers."""
    blocks = list(cache.blocks["float"].values())
    read = partial(cache.store.read, index=slice(number, number + 1))
    places = sorted(block.state for block in blocks if block.state is not None)
    state = tuple(read(f"first/state{place}") for place in places)
    with ExitStack() as hooks:
        for layer in layers:
            hooks.enter_context(layer.register_forward_pre_hook(hook))
        values, _ = run_blocks(blocks, {"src": read("float/src")}, state)
    return values["pha"]
