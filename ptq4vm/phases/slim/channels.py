"""Initializes a slim decoder by pruning channels and refitting the remaining weights.

A pruned convolution predicts its missing inputs from the remaining ones by linear regression.
Pruning is greedy: it drops the channel that adds the least output error, until the target width is
reached.
"""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor, nn

from ptq4vm.models.rvm import RobustVideoMatting
from ptq4vm.models.rvm_layers import DeepGuidedFilter

_RIDGE = 1e-4
"""Ridge penalty as a fraction of the mean input energy; it keeps the weights small."""


class Group(NamedTuple):
    """Channels that are kept or dropped together in several convolutions."""

    writers: list[tuple[str, int]]
    """Convolutions that produce the channels, each with the group's output channel offset."""
    readers: list[tuple[str, int]]
    """Convolutions that consume the channels, each with the group's input channel offset."""
    size: int
    kept: int


@contextmanager
def input_moments(convolutions: Mapping[str, nn.Conv2d]) -> Iterator[dict[str, Tensor]]:
    """Accumulate the Gram matrix of each convolution's input channels inside the context.

    Yields:
        (C + 1, C + 1) in float64 on the CPU, by name. The last channel is the constant 1.
    """
    moments: dict[str, Tensor] = {}

    def add(name: str, _: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        pixels = inputs[0].movedim(1, -1).flatten(0, -2)
        pixels = nn.functional.pad(pixels, (0, 1), value=1.0)
        moments[name] = (pixels.T @ pixels).cpu().double() + moments.get(name, 0)

    with ExitStack() as hooks:
        for name, convolution in convolutions.items():
            hooks.enter_context(convolution.register_forward_pre_hook(partial(add, name)))
        yield moments


@torch.no_grad()
def choose_channels(
    slim: RobustVideoMatting, original: RobustVideoMatting, moments: Mapping[str, Tensor]
) -> None:
    """Set the weights of a slim network's narrower layers, in place.

    Args:
        slim: network with fewer channels; BatchNorm is folded.
        original: the float network; BatchNorm is folded.
        moments: result of :func:`input_moments` on the original, for the layers to be trained.
    """
    weights = {name: _with_bias(original.get_submodule(name)) for name in moments}  # type: ignore[arg-type]
    rows = {name: list(range(len(weight))) for name, weight in weights.items()}
    columns = {name: list(range(weight.shape[1])) for name, weight in weights.items()}
    for group in _groups(slim, original):
        channels = list(range(group.size))
        while len(channels) > group.kept:
            costs = torch.zeros(len(channels), dtype=torch.float64)
            for name, first in group.readers:
                places = [columns[name].index(first + channel) for channel in channels]
                costs += _costs(weights[name], moments[name], columns[name])[places]
            dropped = channels.pop(int(costs.argmin()))
            for name, first in group.readers:
                columns[name].remove(first + dropped)
            for name, first in group.writers:
                rows[name].remove(first + dropped)
    for name, weight in weights.items():
        if slim.get_parameter(f"{name}.weight").shape[:2] == (len(weight), weight.shape[1] - 1):
            continue  # this layer isn't pruned
        fitted, _ = _regress(weight[rows[name]], moments[name], columns[name])
        slim.get_parameter(f"{name}.weight").copy_(fitted[:, :-1])
        slim.get_parameter(f"{name}.bias").copy_(fitted[:, -1].sum((1, 2)))


def _groups(slim: RobustVideoMatting, original: RobustVideoMatting) -> Iterator[Group]:
    """Yield the groups of channels in the order in which they are computed."""
    for level, width, slim_width in zip((3, 2, 1), original.widths, slim.widths, strict=False):
        step = f"decoder.decode{level}"
        conv, gates, candidate = f"{step}.conv.0", f"{step}.gru.ih.0", f"{step}.gru.hh.0"
        following = f"decoder.decode{level - 1}.conv.0"
        half, kept = width // 2, slim_width // 2
        yield Group([(conv, 0)], [(following, 0)], half, kept)  # these channels bypass the GRU
        yield Group([(conv, half)], [(gates, 0), (candidate, 0)], half, kept)  # the GRU's input
        state_writers = [(gates, 0), (gates, half), (candidate, 0)]
        state_readers = [(gates, half), (candidate, half), (following, half)]
        yield Group(state_writers, state_readers, half, kept)

    sizes = original.widths[-1], slim.widths[-1]
    first, second = "decoder.decode0.conv.0", "decoder.decode0.conv.3"
    yield Group([(first, 0)], [(second, 0)], *sizes)
    if not isinstance(original.refiner, DeepGuidedFilter):
        yield Group([(second, 0)], [("project_mat.conv", 0)], *sizes)
        return
    # The refiner reads 8 local statistics before the decoder's features.
    yield Group([(second, 0)], [("project_mat.conv", 0), ("refiner.conv.0", 8)], *sizes)
    yield Group([("refiner.conv.0", 0)], [("refiner.conv.3", 0)], *sizes)
    yield Group([("refiner.conv.3", 0)], [("refiner.conv.6", 0)], *sizes)


def _with_bias(convolution: nn.Conv2d) -> Tensor:
    """Return the weights, (O, I + 1, k, k), with the bias as the weights of a constant input."""
    weight = convolution.weight.cpu().double()
    bias = convolution.get_parameter("bias").cpu().double().view(-1, 1, 1, 1)
    spread = bias.expand_as(weight[:, :1]) / weight[0, 0].numel()
    return torch.cat([weight, spread], 1)


def _regress(weight: Tensor, moments: Tensor, kept: list[int]) -> tuple[Tensor, Tensor]:
    """Return the least-squares weights for the kept inputs, and their inverse Gram matrix."""
    ridge = _RIDGE * moments.diag()[:-1].mean()
    moments = moments + ridge * torch.eye(len(moments), dtype=moments.dtype)
    inverse = moments[kept][:, kept].inverse()
    prediction = moments[:, kept] @ inverse  # predicts all inputs from the kept inputs
    return torch.einsum("oihw,ij->ojhw", weight, prediction), inverse


def _costs(weight: Tensor, moments: Tensor, kept: list[int]) -> Tensor:
    """Return the squared error of dropping each kept input, relative to the output energy."""
    fitted, inverse = _regress(weight, moments, kept)
    energy = torch.einsum("oihw,ij,ojhw->", weight, moments, weight)
    return fitted.square().sum((0, 2, 3)) / inverse.diag() / energy
