"""A whole network over the clips of a step."""

from copy import copy
from functools import partial

import torch
from torch import Tensor

from ptq4vm.graph import quantized_layers, run_blocks
from ptq4vm.graph.replay import Replayed, explain_plain_call
from ptq4vm.models.base import MattingModel
from ptq4vm.quantizers import cached_weights
from ptq4vm.types import RecurrentState

Results = tuple[dict[str, Tensor], RecurrentState]
_BYTES_PER_PIXEL = 4000
"""Training memory per frame pixel, rounded up; measured with RVM MobileNetV3."""


class Unrolled:
    """Runs a network over clips with its own state fed back, within a GPU's memory.

    Args:
        network: a quantized network that learns, or a float one, which gets no gradients.
        replay: replay it as a CUDA graph.
    """

    def __init__(self, network: MattingModel, replay: bool) -> None:
        self._network, self._replays = network, replay
        self._replayed = Replayed(partial(_run, network), [network], replay)
        self._learns = network.qconfig is not None
        layers = quantized_layers(network).values()
        self._has_fixed_weights = all(layer.weight_quantizer.fixed for layer in layers)
        device = network.runs_on
        self._memory = torch.cuda.mem_get_info(device)[1] if device.type == "cuda" else torch.inf

    def __call__(self, src: Tensor, state: RecurrentState, enlarged: int = 1) -> Results:
        """Return the results of :func:`~ptq4vm.graph.run_blocks`.

        Args:
            src: frames, (B, T, C, H, W).
            state: the state before the first frame.
            enlarged: factor by which the network downsamples the frames further.
        """
        is_large = src[:, :, 0].numel() * _BYTES_PER_PIXEL > self._memory / 2
        with torch.set_grad_enabled(self._learns and torch.is_grad_enabled()):
            if not is_large:
                return self._replayed(src, state, enlarged)  # type: ignore[no-any-return]
            if self._replays:  # steps of this size keep a GPU busy anyway
                explain_plain_call("a graph would keep over half of the GPU's memory")
            recompute = self._learns and self._has_fixed_weights
            return _run(self._network, src, state, enlarged, recompute)


def _run(
    network: MattingModel,
    src: Tensor,
    state: RecurrentState,
    enlarged: int,
    recompute: bool = False,
) -> Results:
    if enlarged > 1:
        network = copy(network)  # it shares the layers
        network.downsample_ratio /= enlarged
    # Fixed weights need no quantization, and so no cache.
    layers = quantized_layers(network).values()
    with cached_weights(layer for layer in layers if not layer.weight_quantizer.fixed):
        return run_blocks(network.blocks(), {"src": src}, state, recompute=recompute)
