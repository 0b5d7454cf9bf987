"""Differences between the mattes of two networks, such as PyTorch's and a runtime's."""

from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import quantized_layers
from ptq4vm.models.base import MattingModel
from ptq4vm.models.devices import full_float32
from ptq4vm.quantizers import cached_weights
from ptq4vm.quantizers.fake_quantize import fake_quantize
from ptq4vm.types import CAMERA_NOISE, FrameModel

TOLERANCE = 5e-4
"""Largest mean |Δα| between PyTorch and a runtime."""
INVISIBLE = 1e-6
"""Noise on frames in [0, 1] that flips as many roundings as a different summation order does."""
NOISE_FLOOR_FACTOR = 2.0
"""Largest accepted difference from PyTorch, in multiples of the effect of that noise."""


class ParityError(PTQ4VMError):
    """The mattes of a graph differ too much from PyTorch's."""


def require_tolerance(tolerance: float) -> None:
    """Raise a PTQ4VMError unless the tolerance is a possible difference of alpha."""
    if not 0 <= tolerance <= 1:
        raise PTQ4VMError(f"Expected a tolerance from 0 to 1, got {tolerance}. Leave it out.")


class Parity(NamedTuple):
    """Difference of two networks' alphas over a clip, each with its own recurrent state.

    With several streams, it describes the stream with the largest mean difference.
    """

    frames: int
    mean: float
    """Mean |Δα|."""
    highest: float
    """Maximum |Δα|."""
    share: float
    """Share of pixels that differ by more than 1/255, one step of 8 bits."""


@full_float32()
@torch.inference_mode()
def measure_parity(
    first: FrameModel,
    second: FrameModel,
    src: Tensor,
    progress: Callable[[int], None] | None = None,
    state_scale: float | None = None,
    noise: float = 0.0,
) -> Parity:
    """Compare the alphas of two networks over a clip, each on its own device.

    Where ``second`` processes several streams at once, each plays the clip from another frame on.

    Args:
        first: reference network.
        second: network to compare, typically the exported graph.
        src: clip (T, 3, H, W), RGB in [0, 1].
        progress: callback, called with the number of frames done after each frame.
        state_scale: scale of int8 states; the states of ``first`` are rounded to it, as the graph
            of ``second`` does. None for float states.
        noise: largest noise that is added to the frames of ``second``. With the same network twice
            and noise that nobody sees, this is the best parity that any runtime can have: where one
            rounding tips over, a quantized network may amplify it.

    Returns:
        Mean and maximum |Δα|, and the share of pixels that differ visibly.
    """
    streams = second.fixed_batch or 1
    starts = torch.arange(streams) * len(src) // streams
    first_state = first.initial_state(src[starts].to(first.runs_on))
    second_state = second.initial_state(src[starts].to(second.runs_on))
    sums = torch.zeros(streams, dtype=torch.float64)
    highest = torch.zeros(streams, dtype=torch.float64)
    visible = torch.zeros(streams, dtype=torch.float64)
    generator = torch.Generator().manual_seed(0)
    for done in range(1, len(src) + 1):
        frames = src[(starts + done - 1) % len(src)]
        if second.frame_bits == 8:  # rounding itself is no difference
            frames = (255 * frames).round() / 255
        _, pha, first_state = first.forward_frame(frames.to(first.runs_on), first_state)
        if second.frame_bits == 8:
            pha = (255 * pha).round() / 255
        if state_scale is not None:
            scale = torch.tensor(state_scale)
            zero_point = torch.tensor(0.0)
            first_state = tuple(
                fake_quantize(state, scale, zero_point, quant_min=-128, quant_max=127)
                for state in first_state
            )
        if noise:
            added_noise = 2 * torch.rand(frames.shape, generator=generator) - 1
            frames = frames + noise * added_noise.to(frames.device)
        _, second_pha, second_state = second.forward_frame(frames.to(second.runs_on), second_state)
        difference = (pha.cpu() - second_pha.cpu()).abs().flatten(1)
        sums += difference.mean(1)
        highest = highest.maximum(difference.amax(1))
        visible += (difference > 1 / 255).double().mean(1)
        if progress is not None:
            progress(done)
    worst = sums.argmax()
    return Parity(
        frames=len(src),
        mean=float(sums[worst]) / len(src),
        highest=float(highest[worst]),
        share=float(visible[worst]) / len(src),
    )


def measure_noise_floor(
    network: FrameModel,
    src: Tensor,
    difference: float,
    progress: Callable[[int], None] | None = None,
) -> float:
    """Return the mean |Δα| from invisible noise, retrying if it can't explain ``difference``.

    In a small network, such noise often flips no rounding at all, and a frame stays as it is.
    """
    largest = 0.0
    for noise in (INVISIBLE, -INVISIBLE, 2 * INVISIBLE, -2 * INVISIBLE):
        largest = max(largest, measure_parity(network, network, src, progress, noise=noise).mean)
        if difference <= NOISE_FLOOR_FACTOR * largest:
            break
    return largest


def require_parity(
    calibrated: MattingModel,
    written: MattingModel,
    exported: Any,
    src: Tensor,
    tolerance: float,
    progress: Callable[[int], None] | None = None,
) -> Parity:
    """Check an exported model against PyTorch, and return its difference from ``written``.

    That difference may exceed ``tolerance`` only up to twice the effect of invisible noise.
    Rewritten layers round in other places. So the difference from ``calibrated`` may exceed
    ``tolerance`` by twice the effect of camera noise, which changes its roundings too.

    Args:
        calibrated: network that was given to the export.
        written: that network after the export's rewrites; ``calibrated`` if there are none.
        exported: exported model, with the attributes ``runtime`` and ``state_scale``.
        src: frames (T, 3, H, W), RGB in [0, 1].
        tolerance: mean |Δα| that is always accepted.
        progress: as for :func:`measure_parity`.

    Raises:
        ParityError: alpha differs by more.
    """
    with written.evaluating(), cached_weights(quantized_layers(written).values()):
        parity = measure_parity(written, exported, src, progress, exported.state_scale)
        if not parity.mean <= tolerance:
            by_noise = measure_noise_floor(written, src, parity.mean, progress)
            if not parity.mean <= NOISE_FLOOR_FACTOR * by_noise:
                raise ParityError(
                    f"The alpha of {written.name} in {exported.runtime} differs from PyTorch's by "
                    f"{parity.mean:.2g} on average, more than {tolerance:g} ({parity.frames} "
                    f"frames of {src.shape[2]}x{src.shape[3]}; invisible noise changes PyTorch's "
                    f"by {by_noise:.2g}). Nothing was written. Export it for another target."
                )
    if written is calibrated:
        return parity

    few = src[:: max(len(src) // 3, 1)]
    with calibrated.evaluating():
        change = measure_parity(calibrated, exported, few, state_scale=exported.state_scale).mean
        if change <= tolerance:
            return parity
        by_noise = measure_parity(calibrated, calibrated, few, noise=CAMERA_NOISE / 255).mean
    if not change <= tolerance + NOISE_FLOOR_FACTOR * by_noise:
        raise ParityError(
            f"The exported alpha differs from the calibrated model's by {change:.2g} on "
            f"average, while camera noise changes it by {by_noise:.2g}. Nothing was written. "
            "Calibrate on more varied clips, or accept the difference with a higher --tolerance."
        )
    return parity
