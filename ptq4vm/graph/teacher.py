"""Float network as a teacher: cache key and forward function for the datamodule."""

import copy
from functools import cache, partial

import torch
from torch import Tensor, nn
from torch.utils.data import get_worker_info

from ptq4vm.graph.convert import fold_batch_norm_
from ptq4vm.graph.probe import take_probe
from ptq4vm.graph.settling import settling_frames
from ptq4vm.models import create_model, weights_checksum
from ptq4vm.models.base import MattingModel, at_scoring_ratio, on_cpu
from ptq4vm.models.devices import full_float32
from ptq4vm.models.registry import callers_models
from ptq4vm.settings.frames import auto_downsample_ratio
from ptq4vm.types import MattingOutput, RecurrentState, Teacher, in_image_format

_FINDER = "rvm_mobilenetv3"
"""Network that finds the people in clips without alpha, for networks that take a mask."""
_LARGE_KERNEL = 2**18
"""Kernels with more weights than this are made channels-last once, since doing so is slow."""


def teacher_key(network: MattingModel) -> str:
    """Return a cache key of the network's name, weights, downsample ratio and mask."""
    key = f"{network.name}-{weights_checksum(network)}-{network.downsample_ratio:g}"
    return key if network.mask is None else f"{key}-{network.mask}"


def device_folder(device: torch.device) -> str:
    """Return the cache subfolder for outputs computed on a device; empty for the CPU."""
    return "" if device.type == "cpu" else device.type


def folded_copy(network: MattingModel, large_kernel: int = _LARGE_KERNEL) -> MattingModel:
    """Return a faster copy of a float network, with BatchNorm folded."""
    folded = fold_batch_norm_(copy.deepcopy(network))
    for layer in folded.modules():
        # Skip subclasses: they may call view() on their kernel.
        if type(layer) is nn.Conv2d and layer.weight.numel() > large_kernel:
            layer.weight.data = in_image_format(layer.weight.data)
    return folded


def scoring_copy(network: MattingModel) -> MattingModel:
    """Return a :func:`folded_copy` with all kernels channels-last. RVM takes 20 % less time.

    The outputs differ in the last bits, so using this copy for calibration would change the result.
    """
    return folded_copy(network, large_kernel=0)


class FloatForward:
    """The ``forward`` of a teacher. It runs a copy of a float network, with BatchNorm folded."""

    def __init__(self, network: MattingModel) -> None:
        self.network = folded_copy(network)
        self.on_cpu = on_cpu(self.network)

    @full_float32()
    @torch.no_grad()
    def __call__(
        self,
        src: Tensor,
        state: RecurrentState | None = None,
        downsample_ratio: float | None = None,
        warmup: int = 0,
    ) -> MattingOutput:
        """Matte a clip, (B, T, C, H, W); see :attr:`ptq4vm.types.Teacher.forward`."""
        # DataLoader workers are forked processes, in which CUDA can't be used.
        network = self.network if get_worker_info() is None else self.on_cpu
        src = src.to(next(network.parameters()).device)
        fgr, pha, states = [], [], []
        with at_scoring_ratio(network, downsample_ratio):
            if state is None:
                state = network.initial_state(src[:, 0])
            for frame in src.unbind(1)[:warmup]:
                state = network.next_state(frame, state)
            for frame in src.unbind(1)[warmup:]:
                output = network.forward_frame(frame, state)
                state = output.state
                fgr.append(output.fgr)
                pha.append(output.pha.clamp(0, 1))  # Alpha may overshoot slightly.
                states.append(state)
        # Unlike unroll, return the state after every frame. The losses and GAC's windows need it.
        all_states = tuple(torch.stack(steps, 1) for steps in zip(*states, strict=True))
        return MattingOutput(torch.stack(fgr, 1), torch.stack(pha, 1), all_states)

    def settling_frames(self) -> int | None:
        """Return :func:`settling_frames` of the network. For built-in ones, it is known to be 0."""
        return settling_frames(self.on_cpu) if self.network.name in callers_models() else 0


def make_teacher(network: MattingModel, key: str | None = None) -> Teacher:
    """Wrap a copy of the float network as a :class:`~ptq4vm.types.Teacher` for a datamodule.

    BatchNorm is folded in the copy.

    Args:
        network: float network; the copy stays on its device.
        key: cache key; by default :func:`teacher_key`.
    """
    key = key or teacher_key(network)
    forward = FloatForward(network)
    folder = device_folder(network.runs_on)
    finder = None
    if network.mask is not None:
        finder = Teacher(partial(find_people, network.runs_on), _FINDER, folder)
    probe = cache(partial(take_probe, forward.on_cpu))
    return Teacher(
        forward, key, folder, network.mask, finder, probe, takes_ratio=True, takes_warmup=True
    )


def find_people(
    device: torch.device, src: Tensor, state: RecurrentState | None = None
) -> MattingOutput:
    """Matte a clip with RVM, which needs no mask. RVM is loaded on first use."""
    if get_worker_info() is not None:  # DataLoader workers can't use CUDA.
        device = torch.device("cpu")
    ratio = auto_downsample_ratio(*src.shape[-2:])
    return _load_finder(device, ratio).forward(src, state)


@cache
def _load_finder(device: torch.device, ratio: float) -> Teacher:
    network = create_model(_FINDER, weights="official", downsample_ratio=ratio)
    return make_teacher(network.to(device), _FINDER)
