"""GPTQ with a least-squares correction, applied to a block's layers in execution order.

1. Ridge regression from the layer's quantized input to the float layer's output corrects the float
   weights. This repairs errors of earlier layers too (as in Qronos, arXiv 2505.11695).
2. GPTQ rounds the weights, see :mod:`ptq4vm.phases.solver.gptq`.
3. Bias correction absorbs the mean error.
"""

import math
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any, NamedTuple

import torch
from torch import Generator, Tensor, nn
from torch.utils._pytree import tree_map_only

from ptq4vm.calibration.activation_cache import ActivationCache, Side
from ptq4vm.models.base import Block
from ptq4vm.phases.solver.channel_stats import Channels, measure_channels
from ptq4vm.phases.solver.gptq import (
    Moments,
    RoundWeight,
    add_moments,
    damped,
    fit_correction,
    gptq_round,
    measure_moments,
    search_scales,
)
from ptq4vm.phases.solver.headroom import add_headroom_, quantizers_8bit
from ptq4vm.phases.solver.layer_samples import sample_inputs, sample_outputs, sample_positions
from ptq4vm.quantizers import QuantizedLayer, disable_quantization, temporary_rounding
from ptq4vm.quantizers.functional import quantize_tensor
from ptq4vm.quantizers.saturation import fit_pairs
from ptq4vm.quantizers.weights import NoRounding

MOST_INPUTS = 4608
"""Layers with a larger fan-in are rounded to nearest, since the Hessian grows quadratically."""
_FEW_INPUTS = 1024
"""Above this fan-in, layers with fewer samples than inputs skip GPTQ as not worth its time."""
_MOST_PRODUCTS = 2**35
"""Limit on samples × fan-in², the cost of computing a wide layer's Hessian."""
_SAMPLES_PER_INPUT, _FEWEST_SAMPLES, _MOST_SAMPLES = 100, 4000, 16000
"""Samples per layer over all ranks: per input, minimum, maximum. Each frame gives at least one."""
_SAMPLES_PER_SEQUENCE, _SAMPLE_LIMIT = 100, 32000
"""Samples per sequence, which raise the count for large calibration sets, and a memory cap."""
_BATCH_VALUES, _BATCH_SEQUENCES = 2**19, 16
"""Maximum number of input values and of sequences in one batch."""
_GPU_BATCH_VALUES = 2**23
"""Replaces ``_BATCH_VALUES`` on a GPU, where the launches of small batches take all the time."""
_MANY_SEQUENCES = 32
"""With at least this many sequences, a stateless block uses one frame of each; more add little."""
_ENOUGH_PIXELS = 2**20
"""Output pixel budget per block; it limits the sequence count, down to ``_MANY_SEQUENCES``."""
_RELATED_PIXELS = 48
"""Pixels of a feature map that count as one observation in the regression."""
_RIDGE, _DAMPING = 1e-3, 1e-4
"""Minimum damping for the regression and for GPTQ, as fractions of the mean variance."""
_PAIR_HEADROOM = 1.02
"""Headroom for a saturation-safe weight range, since GPTQ moves weights by a few steps."""


class _Call(NamedTuple):
    """Sampled positions in one call of a layer, and the float layer's outputs at them."""

    places: Tensor
    targets: Tensor
    pixels: int
    """Number of output positions per frame."""


class _Sampled(Exception):
    """Aborts a block's forward pass after the last call of the layer being solved."""


class BlockSolver:
    """Solves the layers of a block whose activation ranges are set.

    Args:
        block: block of the quantized network; its layers are changed in place.
        cache: activation cache, advanced to this block.
        gather: all-gather function, used to sum the moments over all ranks.
        round_weight: GPTQ, or its replacement.
    """

    def __init__(
        self,
        block: Block,
        cache: ActivationCache,
        gather: Callable[[Any], list[Any]],
        round_weight: RoundWeight = gptq_round,
    ) -> None:
        self.block, self.cache, self.gather = block, cache, gather
        self.round_weight = round_weight
        self.layers = cache.layers[block.name]
        inputs = cache.inputs(block, "quantized", slice(1))
        outlier_indices = cache.outlier_sequences.get(block.name, ())
        self.numbers = [
            number for number in range(cache.store.num_sequences) if number not in outlier_indices
        ]
        """Indices of the sequences that aren't outliers. A batch is a slice of this list."""
        stored = sum(gather(len(self.numbers)))
        reads_one_frame = block.state is None and stored >= _MANY_SEQUENCES
        self.length = 1 if reads_one_frame else inputs[0].shape[1]
        pixels = self.length * cache.targets(block, slice(1))[0].shape[3:].numel()
        wanted = min(stored, max(_MANY_SEQUENCES, _ENOUGH_PIXELS // pixels))
        self.count = count = math.ceil(len(self.numbers) * wanted / stored)
        """Number of sequences that this rank uses; 0 if its shard has only outliers."""
        self.sequences = sum(gather(count))
        self.frames = self.sequences * self.length
        values = self.length * sum(x[0, 0].numel() for x in inputs)
        most_values = _BATCH_VALUES if inputs[0].is_cpu else _GPU_BATCH_VALUES
        size = min(max(1, most_values // values), _BATCH_SEQUENCES)
        self.batches = [slice(start, min(start + size, count)) for start in range(0, count, size)]
        self.calls: dict[QuantizedLayer, dict[int, list[_Call]]] = {}
        """Sampled calls, keyed by layer in execution order, then by the batch's start index."""
        self._channels: dict[nn.Module, Channels] = {}

    @torch.no_grad()
    def solve(self) -> None:
        """Solve and quantize the weights, and restart the learned rounding from the result."""
        with disable_quantization(self.layers):
            for batch in self.batches:
                self._sample_targets(batch)
        orders = self.gather([self.layers.index(layer) for layer in self.calls])
        called = [self.layers[place] for place in max(orders, key=len)]
        # Disable rounding: solved weights are already quantized, and unsolved weights stay float.
        with temporary_rounding(self.layers, NoRounding):
            for layer in called:
                self._solve_layer(layer)
        for layer in called:
            layer.weight_quantizer.restart_rounding_(layer.weight)

    def run_each(self) -> None:
        """Run the block on as many frames as the solver uses, one sequence at a time."""
        for number in range(self.count):
            self._run("quantized", slice(number, number + 1))

    def run_and_measure(self) -> None:
        """Call :meth:`run_each`, and record each sequence's range at the 8-bit quantizers."""
        grids = quantizers_8bit(self.layers)
        self._channels = measure_channels(grids, self.run_each, self.count, self.gather)

    @torch.no_grad()
    def add_headroom(self) -> None:
        """Add headroom for unseen scenes to the 8-bit quantizers, after their ranges are set."""
        add_headroom_(self.layers, self._channels)

    def _index(self, batch: slice) -> Tensor | slice:
        """Return a batch's indices in the store, as a slice if possible to avoid a copy."""
        numbers = self.numbers[batch]
        has_gaps = numbers[-1] - numbers[0] >= len(numbers)
        return torch.tensor(numbers) if has_gaps else slice(numbers[0], numbers[-1] + 1)

    def _run(self, side: Side, batch: slice) -> None:
        index = self._index(batch)
        inputs = self.cache.inputs(self.block, side, index)
        time = inputs[0].shape[1]
        if self.length < time:
            # Vary the frame: the first frame is atypical, as it may have a mask or lack a state.
            frame = batch.start * time // self.count
            inputs = [x[:, frame : frame + 1] for x in inputs]
        self.cache.run(self.block, "quantized", inputs, index)

    def _sample_targets(self, batch: slice) -> None:
        generator = Generator().manual_seed(batch.start)
        # A recurrent block calls its layers once for each frame.
        length = self.length if self.block.state is None else 1
        frames = (batch.stop - batch.start) * length
        edges = self._edges(batch, length)

        def keep(layer: QuantizedLayer, arguments: tuple[Tensor, ...], output: Tensor) -> None:
            samples = _SAMPLES_PER_INPUT * layer.weight[0].numel()
            samples = min(max(samples, _FEWEST_SAMPLES), _MOST_SAMPLES)
            samples = min(max(samples, _SAMPLES_PER_SEQUENCE * self.sequences), _SAMPLE_LIMIT)
            inputs = layer.weight[0].numel()
            samples = min(samples, max(_MOST_PRODUCTS // inputs**2, 2 * inputs))
            count = math.ceil(samples / self.frames) * frames
            places = sample_positions(layer, output, count, edges, generator)
            targets = sample_outputs(layer, sample_inputs(layer, arguments[0], places))
            calls = self.calls.setdefault(layer, defaultdict(list))
            pixels = output.numel() // len(layer.weight) // frames
            calls[batch.start].append(_Call(places, targets, pixels))

        with ExitStack() as hooks:
            for layer in self.layers:
                hooks.enter_context(layer.register_forward_hook(keep))
            has_floats = f"float/{self.block.inputs[0]}" in self.cache.store
            self._run("float" if has_floats else "quantized", batch)

    def _edges(self, batch: slice, length: int) -> Tensor | None:
        """Return the matte edges for the last fifth of the blocks, whose errors show at edges."""
        names = list(self.cache.blocks["quantized"])
        if "edges" not in self.cache.store or names.index(self.block.name) < 0.8 * len(names):
            return None
        return self.cache.store.read("edges", self._index(batch)).repeat_interleave(length, 0)

    def _solve_layer(self, layer: QuantizedLayer) -> None:
        quantizer = layer.weight_quantizer
        inputs = layer.weight[0].numel()
        batches = list(self.calls.get(layer, {}).values())
        samples = sum(self.gather(sum(call.places.shape[1] for each in batches for call in each)))
        if inputs > min(MOST_INPUTS, max(samples, _FEW_INPUTS)):
            _set_codes(layer, quantize_tensor(layer.weight, *quantizer.grid))
            return
        pixels = max(self.gather(max(call.pixels for call in batches[0]) if batches else 0))
        observations = self.sequences * max(1, pixels / _RELATED_PIXELS)
        measure = self._measure_alone if layer in self.cache.after_choice else self._measure
        own = add_moments(measure(layer, batch) for batch in self.batches) if batches else None
        moments = add_moments(filter(None, self.gather(own)))
        solve_layer_(layer, moments, observations, round_weight=self.round_weight)
        # Floating-point results may differ between machines, so all ranks copy rank 0.
        solved = [layer.weight, layer.bias, quantizer.scale, quantizer.zero_point]
        for tensor, of_first in zip(solved, self.gather([x.data for x in solved])[0], strict=True):
            tensor.copy_(of_first)

    def _measure(self, layer: QuantizedLayer, batch: slice) -> Moments:
        calls = self.calls[layer][batch.start]
        inputs: list[Tensor] = []

        def keep(layer: QuantizedLayer, arguments: tuple[Tensor, ...]) -> None:
            inputs.append(sample_inputs(layer, arguments[0], calls[len(inputs)].places))
            if len(inputs) == len(calls):
                raise _Sampled

        with layer.register_forward_pre_hook(keep), suppress(_Sampled):
            self._run("quantized", batch)
        x = torch.cat(inputs, 1) if len(inputs) > 1 else inputs[0]  # cat would copy it
        targets = torch.cat([call.targets for call in calls], 1)
        return measure_moments(x, targets - sample_outputs(layer, x))

    def _measure_alone(self, layer: QuantizedLayer, batch: slice) -> Moments:
        """Measure only the layer's own error: the float block may have chosen other pixels."""
        generator = Generator().manual_seed(batch.start)
        count = max(call.places.shape[1] for call in self.calls[layer][batch.start])
        rounded: list[Tensor] = []
        exact: list[Tensor] = []

        def keep(layer: QuantizedLayer, arguments: tuple[Tensor, ...], output: Tensor) -> None:
            places = sample_positions(layer, output, count, None, generator)
            rounded.append(sample_inputs(layer, arguments[0], places))
            with disable_quantization([layer]):
                exact.append(sample_inputs(layer, arguments[0], places))

        with layer.register_forward_hook(keep):
            self._run("quantized", batch)
        x = torch.cat(rounded, 1)
        errors = sample_outputs(layer, torch.cat(exact, 1)) - sample_outputs(layer, x)
        return measure_moments(x, errors)


@torch.no_grad()
def solve_layer_(
    layer: QuantizedLayer,
    moments: Moments,
    observations: float = math.inf,
    scales: int = 1,
    round_weight: RoundWeight = gptq_round,
) -> None:
    """Set a layer's weight, weight qparams and bias from its moments, in place.

    With fewer samples per input, damping keeps the result closer to round-to-nearest. Constant
    inputs keep their weights. To avoid overfitting the calibration scenes, the regression counts
    only the independent ``observations`` among the samples. ``scales`` is the number of candidate
    weight scales for each output channel whose scale is unconstrained.
    """
    device = layer.weight.device
    compute_device = device if device.type == "cuda" else "cpu"  # Apple's GPUs have no float64
    moments = tree_map_only(Tensor, lambda x: x.to(compute_device), moments)
    groups, inputs, _ = moments.hessian.shape
    scarcity = inputs / moments.samples
    floats = layer.weight.reshape(groups, -1, inputs).to(compute_device, copy=True)
    weight = floats + fit_correction(moments, _RIDGE + max(scarcity, inputs / observations))

    quantizer = layer.weight_quantizer
    quantizer.restart_(weight.reshape(layer.weight.shape).to(device))
    if quantizer.spec.fits_pairs:
        quantizer.scale *= _PAIR_HEADROOM
    grid = tree_map_only(Tensor, lambda x: x.to(compute_device), quantizer.grid)
    hessian = damped(moments.hessian, _DAMPING + scarcity / 10)
    if scales > 1 and quantizer.spec.granularity == "per_channel" and not quantizer.spec.fits_pairs:
        grid = grid._replace(scale=search_scales(weight, hessian, grid, scales, round_weight))
        quantizer.scale.copy_(grid.scale)
    codes = round_weight(weight, hessian, grid)
    _set_codes(layer, codes.reshape(layer.weight.shape))

    change = layer.weight.reshape(groups, -1, inputs).to(compute_device) - floats
    layer.bias.add_((moments.mean_e - moments.mean_x @ change.mT).flatten().to(device))


def _set_codes(layer: QuantizedLayer, codes: Tensor) -> None:
    quantizer = layer.weight_quantizer
    if quantizer.spec.fits_pairs:
        codes = fit_pairs(codes)
    layer.weight.copy_((codes.to(layer.weight.device) - quantizer.zero_point) * quantizer.scale)
