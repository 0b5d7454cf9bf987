"""Frame function of a network whose downsample ratio is an input."""

from functools import partial

import torch
from torch import Tensor, nn

from ptq4vm.deploy.onnx.few_channels import resize
from ptq4vm.matting.runtimes.description import Layout, state_names
from ptq4vm.models.base import MattingModel, frame_channels

TRACED_SIZE = (128, 192)
"""Frame size of the trace; at its downsample ratio, no side of a state is 1."""
_TRACED_RATIO = 0.5


class AnyRatioFunction(nn.Module):
    """Frame function whose last arguments are the size and the scale at which the body works.

    The network gets the downsample ratio of the trace.
    """

    def __init__(self, network: MattingModel) -> None:
        super().__init__()
        self.network = network
        network.downsample_ratio = _TRACED_RATIO

    def example(self, batch: int = 1) -> tuple[Tensor, ...]:
        """Return the arguments of a trace."""
        src = torch.zeros(batch, frame_channels(self.network), *TRACED_SIZE)
        working_size = torch.tensor([int(side * _TRACED_RATIO) for side in TRACED_SIZE])
        return src, *self.network.initial_state(src), working_size, torch.full((2,), _TRACED_RATIO)

    def names(self, layout: Layout) -> tuple[list[str], list[str]]:
        """Return the names of the arguments and of the results."""
        states, new_states = state_names(layout.states)
        unrefined = ["fgr_small", "pha_small"] if self.network.refines else []
        inputs = ["src", *states, "working_size", "working_scale"]
        return inputs, ["fgr", "pha", *unrefined, *new_states]

    def forward(self, src: Tensor, *others: Tensor) -> tuple[Tensor, ...]:
        """Return foreground, alpha, their unrefined versions if any, and the new state."""
        *state, working_size, working_scale = others
        downsample = partial(resize, size=working_size, scale=working_scale)
        self.network.downsample = downsample  # type: ignore[method-assign]
        values, new_state = self.network.forward_values(src, tuple(state))
        unrefined = self.network.compose_small(values) if self.network.refines else ()
        return (values["fgr"], values["pha"], *unrefined, *new_state)
