"""Output fingerprints ("probes"), which identify a network by its mattes of a fixed clip.

A network's name and weights don't reveal changed arguments, constants or operations. Probes are
compared with a tolerance, since rounding differs between CPUs and PyTorch versions.
"""

import warnings
from collections.abc import Mapping
from copy import copy
from functools import cache
from typing import Any

import numpy as np
import torch
from torch.nn import functional

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph.convert import quantized_layers
from ptq4vm.models.base import MattingModel, on_cpu
from ptq4vm.models.devices import full_float32
from ptq4vm.models.registry import callers_models, origin_of

Probe = dict[str, Any]
"""Frame ``size``, downsample ``ratio``, pooled output ``means``, and the ``range`` of alpha."""
PROBE = "probe"
"""Key of the probe in stored files. It is optional, and absent for built-in networks."""
_ALPHA_CELLS, _COLOR_CELLS, _TOLERANCE = 8, 2, 2e-4
_MOST_PIXELS = 2**25
"""Limit on the frame size of a stored probe; an 8K frame fits."""
_OVERSHOOT = 0.5
"""How far resizing or a linear head may take alpha beyond [0, 1]; logits go much further."""


def take_probe(network: MattingModel) -> Probe | None:
    """Return the output fingerprint of a custom network, or None for a built-in network.

    Built-in networks need no fingerprint, since their code is known.
    """
    if network.name not in callers_models():
        return None
    return _measure(network, network.example_size, network.downsample_ratio)


def probes_match(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    """Return whether two probes match within the tolerance."""
    one, other = first.get("means", ()), second.get("means", ())
    return len(one) == len(other) and np.allclose(one, other, 0, _TOLERANCE, equal_nan=True)


def require_same_network(network: MattingModel, stored: Any, what: object) -> None:
    """Raise a PTQ4VMError if the network doesn't reproduce the ``stored`` probe.

    Nothing is checked if ``stored`` is None. ``what`` names the probe's source in messages.
    """
    if stored is None:
        return
    try:
        # A script may calibrate at a smaller size on purpose, so only warn. On the command line, a
        # different size means that an argument is missing.
        has_other_size = network.own_size and list(network.example_size) != list(stored["size"])
        if has_other_size and not origin_of(network.name):
            warnings.warn(
                f"{what} was made for frames of {tuple(stored['size'])}, but this {network.name} "
                f"works at {network.own_size}. It can't be checked that both are one network.",
                stacklevel=1,
            )
            return
        height, width = map(int, stored["size"])
        is_same = height * width <= _MOST_PIXELS and probes_match(
            stored, _measure(network, (height, width), stored["ratio"])
        )
    except ArithmeticError, LookupError, PTQ4VMError, RuntimeError, TypeError, ValueError:
        is_same = False
    if not is_same:
        raise PTQ4VMError(
            f"{what} was made from a network that gives other mattes than this {network.name}: its "
            "arguments or its code differ. Name the same network, for example with --config and "
            "the config.yaml of its fit, or quantize again."
        )


def require_alpha(probe: Probe | None, name: str) -> None:
    """Raise a PTQ4VMError if the probed output is too far outside [0, 1] to be alpha."""
    low, high = (0, 1) if probe is None else probe["range"]
    if not -_OVERSHOOT <= low <= high <= 1 + _OVERSHOOT:
        raise PTQ4VMError(
            f"Expected alpha in [0, 1] from {name}, got {low:.3g} to {high:.3g}. For logits, give "
            "from_module outputs=torch.sigmoid. Otherwise scale or clamp alpha there, and check "
            "that the network takes RGB in [0, 1]."
        )


@cache
def _portrait() -> np.ndarray:
    from skimage.data import astronaut  # Use a person: most networks find nothing in noise.

    return astronaut()


def portrait_frame(network: MattingModel, size: tuple[int, int]) -> torch.Tensor:
    """Return a portrait as a frame, (1, C, H, W), with a mask if the network takes one."""
    picture = torch.from_numpy(_portrait()).permute(2, 0, 1)[None] / 255
    if network.mask is not None:
        picture = torch.cat([picture, (picture[:, :1] > 0.5).float()], 1)
    return functional.adaptive_avg_pool2d(picture, size)


@torch.no_grad()
@full_float32()
@torch.autocast("cpu", enabled=False)
@torch.random.fork_rng(devices=[])
def _measure(network: MattingModel, size: tuple[int, int], ratio: float) -> Probe:
    torch.default_generator.manual_seed(0)  # a network may draw random numbers
    network = copy(on_cpu(network))
    network.downsample_ratio = ratio
    frame = portrait_frame(network, size)
    frames = [frame, frame.flip(3)] if network.initial_state(frame) else [frame]
    # Disable activation quantizers, which could amplify a tiny difference to a full step.
    layers = quantized_layers(network).values()
    grids = [grid for layer in layers for grid in layer.activation_quantizers if grid.enabled]
    try:
        for grid in grids:
            grid.enabled = False
        with network.evaluating():
            output = network.unroll(torch.stack(frames, 1))
    finally:
        for grid in grids:
            grid.enabled = True
    means = functional.adaptive_avg_pool2d(output.pha[0], _ALPHA_CELLS).flatten().tolist()
    means += functional.adaptive_avg_pool2d(output.fgr[0], _COLOR_CELLS).flatten().tolist()
    return {
        "size": list(size),
        "ratio": ratio,
        "means": [round(mean, 5) for mean in means],
        "range": [round(float(end), 3) for end in output.pha.aminmax()],
    }
