"""Measurement of how many frames a recurrent state needs to reach its full range."""

from collections import defaultdict
from collections.abc import Iterable
from contextlib import ExitStack
from functools import partial

import torch
from torch import Tensor, nn

from ptq4vm.graph.probe import portrait_frame
from ptq4vm.models.base import MattingModel
from ptq4vm.models.devices import full_float32

MOST_FRAMES = 8192
"""Number of frames after which a range that still grows counts as unbounded."""
_FIRST_CHECK = 64
_SUM_FRAMES, _SUM = 512, 0.53
"""A range is that of a sum if it had less than this fraction after half of so many frames."""
_SETTLED = 0.97
"""A range has settled if it had this fraction of its size after half of the frames."""
_QUICK_FRAMES, _QUICK = 8, 0.85
"""Ranges that reach this fraction within these frames need no more than the usual warm-up."""
_FULL = 0.99


@torch.no_grad()
@full_float32()
@torch.autocast("cpu", enabled=False)
@torch.random.fork_rng(devices=[])
def settling_frames(network: MattingModel) -> int | None:
    """Return the number of frames until the ranges of states and layer inputs stop growing.

    The float network, on the CPU, mattes a portrait that shakes from side to side.

    Returns:
        0 for a network whose state is missing or settles quickly, as RVM's does. None if a range
        still grows after :data:`MOST_FRAMES`.
    """
    torch.default_generator.manual_seed(0)  # a network may draw random numbers
    frame = portrait_frame(network, network.example_size)
    state = network.initial_state(frame)
    if not state:
        return 0
    inputs: dict[str, _Range] = defaultdict(_Range)
    states: dict[int, _Range] = defaultdict(_Range)

    def observe(name: str, layer: nn.Module, arguments: tuple[Tensor, ...]) -> None:
        for x in arguments[:1]:
            inputs[name].observe(x, number, channel_dim=-1 if isinstance(layer, nn.Linear) else -3)

    with ExitStack() as contexts:
        contexts.enter_context(network.evaluating())
        for name, layer in network.named_modules():
            if isinstance(layer, nn.Conv2d | nn.Linear):
                contexts.enter_context(layer.register_forward_pre_hook(partial(observe, name)))
        for number in range(MOST_FRAMES):
            src = frame.roll(2 * (number % 2), dims=-1)
            if network.mask == "first" and number > 0:
                src[:, 3:] = 0
            state = network.forward_frame(src, state).state
            # A layer may read a small state next to many other channels, which hide its growth.
            for index, value in enumerate(state):
                if value.dim() > 1 and value.min() < value.max():  # not a counter
                    states[index].observe(value, number, channel_dim=1)
            if (number + 1) % _FIRST_CHECK:
                continue
            # A state may be a sum without bound, as long as the layers read only its mean.
            ranges = [*inputs.values(), *(each for each in states.values() if not each.is_sum)]
            if all(each.has_settled for each in ranges):
                return _needed_frames(ranges)
    return None


class _Range:
    """The range that a tensor has covered after each frame, summed over its channels."""

    def __init__(self) -> None:
        self.low = self.high = torch.zeros(())
        self.sizes: dict[int, float] = {}

    def observe(self, x: Tensor, frame: int, channel_dim: int) -> None:
        channels = x.movedim(channel_dim, 0).reshape(x.shape[channel_dim], -1).float()
        channels = channels.nan_to_num(0, 0, 0)  # masks of attention may be infinite
        self.low = torch.minimum(self.low, channels.amin(1))
        self.high = torch.maximum(self.high, channels.amax(1))
        self.sizes[frame] = float((self.high - self.low).double().sum())

    def frames_to(self, fraction: float) -> int:
        """Return the number of frames until the range had this fraction of its last size."""
        goal = fraction * max(self.sizes.values())
        return 1 + next(frame for frame, size in self.sizes.items() if size >= goal)

    @property
    def has_settled(self) -> bool:
        return 2 * self.frames_to(_SETTLED) <= max(_FIRST_CHECK, 1 + max(self.sizes))

    @property
    def is_sum(self) -> bool:
        frames = 1 + max(self.sizes)
        return frames >= _SUM_FRAMES and 2 * self.frames_to(_SUM) > frames


def _needed_frames(ranges: Iterable[_Range]) -> int:
    slow = [each for each in ranges if each.frames_to(_QUICK) > _QUICK_FRAMES]
    return max((each.frames_to(_FULL) for each in slow), default=0)
