"""Ranges of the layers' output channels. Exports need them for runtimes with integer outputs."""

from collections.abc import Iterable
from contextlib import ExitStack
from functools import partial

import torch
from torch import Tensor

from ptq4vm.data.scan.files import ping_pong
from ptq4vm.graph import quantized_layers
from ptq4vm.graph.blocks import restart_state
from ptq4vm.graph.settling import MOST_FRAMES
from ptq4vm.models.base import MattingModel, OutputRanges
from ptq4vm.models.devices import read_together
from ptq4vm.quantizers import QuantizedLayer, cached_weights
from ptq4vm.types import CalibrationClip, RecurrentState
from ptq4vm.utils import distributed

Extremes = dict[str, Tensor]
"""Lowest and highest value of each output channel, (2, channels), by layer."""

_CLIPS = 24
"""Number of clips across all ranks."""
_FRAMES = 2
_SETTLED_CLIPS = 2
"""Number of clips that are played until the state has settled. A DataLoader's aren't warmed up."""
_GROWTH = 1.1
"""A state has settled if twice the frames widen no layer's range by this factor."""
_SENSOR_NOISE = (3, 5, 7, 10, 12, 15)
"""Standard deviations, in grey levels, of the noise on copies of the first clips."""


@torch.no_grad()
def measure_outputs(
    network: MattingModel, clips: Iterable[CalibrationClip | Tensor]
) -> OutputRanges | None:
    """Return the lowest and highest value of each layer's output channels; a collective call.

    They include the ranges that the network has: a later phase may see fewer people and places.

    Args:
        network: quantized network whose layers are all calibrated.
        clips: this process's clips; only the first few are used. Plain frames, (T, C, H, W), begin
            with an empty state.

    Returns:
        The ranges, in the order in which the layers run. None if no export could use them: outputs
        are quantized already, or activations have fewer than 8 bits.
    """
    layers = quantized_layers(network)
    has_fewer_bits = any(layer.activation_spec.bits < 8 for layer in layers.values())
    if network.qconfig.placement != "deploy" or has_fewer_bits:
        return None
    numbers = distributed.shard(range(max(_CLIPS, distributed.world_size())))
    measured = []
    with network.evaluating(), cached_weights(layers.values()):
        for number, clip in zip(numbers, clips, strict=False):
            src, state = (clip, ()) if isinstance(clip, Tensor) else (clip.src, clip.first_state)
            measured.append(_play(network, src, state, until_settled=number < _SETTLED_CLIPS))
            if number < len(_SENSOR_NOISE):
                measured.append(_play(network, _with_noise(src[:_FRAMES], number), state))
    earlier = {name: torch.tensor(ends) for name, ends in (network.output_ranges or {}).items()}
    extremes: Extremes = {}
    for each in (*distributed.gather_shards(measured), earlier):
        for name, values in each.items():
            _widen_(extremes, name, values)
    return {name: [_rounded(low), _rounded(high)] for name, (low, high) in extremes.items()}


def _play(
    network: MattingModel, src: Tensor, first_state: RecurrentState, until_settled: bool = False
) -> Extremes:
    """Return the extremes of a clip's first frames, or of the clip played back and forth."""
    extremes: Extremes = {}

    def observe(name: str, layer: QuantizedLayer, inputs: tuple[Tensor], output: Tensor) -> None:
        values = layer.as_map(output)
        _widen_(extremes, name, torch.stack([values.amin((0, 2, 3)), values.amax((0, 2, 3))]))

    src = src[None].to(network.runs_on)
    state = tuple(part[None].to(src.device) for part in first_state)
    if state:
        state = restart_state(network, network.relearned, state, src)
    else:
        state = network.initial_state(src[:, 0])
    frames = MOST_FRAMES if until_settled and state else min(_FRAMES, src.shape[1])
    halfway: dict[str, float] = {}
    with ExitStack() as hooks:
        for name, layer in quantized_layers(network).items():
            hooks.enter_context(layer.register_forward_hook(partial(observe, name)))
        for done in range(1, frames + 1):
            state = network.forward_frame(src[:, ping_pong(done - 1, src.shape[1])], state).state
            if until_settled and done.bit_count() == 1:  # after 1, 2, 4, ... frames
                so_far = read_together(extremes)
                sizes = {name: float(values.abs().sum()) for name, values in so_far.items()}
                if halfway and all(sizes[name] <= _GROWTH * halfway[name] for name in halfway):
                    break
                halfway = sizes
    return read_together(extremes)


def _widen_(extremes: Extremes, name: str, values: Tensor) -> None:
    extremes[name] = torch.stack(torch.cat([extremes.get(name, values), values]).aminmax(dim=0))


def _with_noise(src: Tensor, number: int) -> Tensor:
    """Return frames as a camera in poor light gives them. A mask stays as it is."""
    noisy = src.to("cpu", copy=True)
    colors = noisy[:, :3]
    noise = torch.randn(colors.shape, generator=torch.Generator().manual_seed(number))
    colors.add_(noise, alpha=_SENSOR_NOISE[number] / 255).clamp_(0, 1)
    return noisy


def _rounded(values: Tensor) -> list[float]:
    """Keep three digits, since the ranges are stored as text."""
    return [float(f"{value:.3g}") for value in values.tolist()]
