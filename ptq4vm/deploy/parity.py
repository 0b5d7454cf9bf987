"""Differences between the mattes of two networks, such as PyTorch's and a runtime's."""

from collections.abc import Callable, Iterable, Iterator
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
"""Mean |Δα| between a model and its exported file that is always accepted."""
_INVISIBLE = 1e-6
"""Noise on frames in [0, 1] that changes floats as much as a different summation order does."""
_NOISE_FACTOR = 2.0
"""Largest further difference, in multiples of the effect of noise on the model."""


class ParityError(PTQ4VMError):
    """An exported file's mattes differ too much from its model's."""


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
def measure_parity(first: FrameModel, second: FrameModel, src: Tensor) -> Parity:
    """Compare the alphas of two networks over a clip, each on its own device.

    Args:
        first: reference network.
        second: network to compare, typically the exported one.
        src: clip (T, 3, H, W), RGB in [0, 1].
    """
    return _difference(_play(first, src, like=second), _play(second, src, like=second))


@full_float32()
@torch.inference_mode()
def require_parity(
    network: MattingModel,
    written: MattingModel,
    exported: Any,
    src: Tensor,
    tolerance: float,
    progress: Callable[[int], None] | None = None,
) -> Parity:
    """Return the difference between an exported file and its network over a whole clip.

    A file rounds in other places than the calibrated model, and so does that model after a little
    noise. So the difference may exceed ``tolerance`` by twice the effect of camera noise. For a
    float model, which rounds nothing, the noise is far below one grey level.

    Args:
        network: float or calibrated network that was given to the export.
        written: that network after the export's rewrites, to find the cause of a difference.
        exported: exported model, with the attribute ``runtime``.
        src: frames (T, 3, H, W), RGB in [0, 1].
        tolerance: mean |Δα| that is always accepted.
        progress: callback, called with the number of frames done.

    Raises:
        ParityError: alpha differs by more.
    """
    expected = _simulate(network, src, exported, progress)
    parity = _difference(expected, _play(exported, src, like=exported))
    if parity.mean <= tolerance:
        return parity
    is_float = network.qconfig is None
    noise = _INVISIBLE if is_float else CAMERA_NOISE / 255
    by_noise = _difference(expected, _simulate(network, src, exported, progress, noise)).mean
    limit = tolerance + _NOISE_FACTOR * by_noise
    if parity.mean <= limit:
        return parity

    cause = f"{exported.runtime} computes it differently. Export it for another target."
    if written.qconfig is not None:
        by_rewrites = _difference(expected, _simulate(written, src, exported, progress)).mean
        if by_rewrites > parity.mean / 2:
            cause = (
                "The grids that the export adds clip or round too much. Their ranges come from the "
                "fit: fit again, with clips like this one."
            )
    raise ParityError(
        f"The exported alpha of {network.name} differs from the "
        f"{'float' if is_float else 'calibrated'} model's by {parity.mean:.2g} on average, over "
        f"{parity.frames} frames of {src.shape[2]}x{src.shape[3]}. The limit is {limit:.2g}, since "
        f"noise changes it by {by_noise:.2g}. Nothing was written. {cause}"
    )


def _simulate(
    network: MattingModel,
    src: Tensor,
    like: Any,
    progress: Callable[[int], None] | None,
    noise: float = 0.0,
) -> list[Tensor]:
    """Return the alphas of :func:`_play` for a network in PyTorch."""
    alphas = []
    with network.evaluating(), cached_weights(quantized_layers(network).values()):
        for alpha in _play(network, src, like, noise):
            alphas.append(alpha)
            if progress is not None:
                progress(len(alphas))
    return alphas


def _play(network: FrameModel, src: Tensor, like: Any, noise: float = 0.0) -> Iterator[Tensor]:
    """Yield a network's alpha for each frame, with the streams and number formats of ``like``.

    Each stream plays the clip from another frame on. ``noise`` is the largest change of a color.
    """
    streams = like.fixed_batch or 1
    starts = torch.arange(streams) * len(src) // streams
    state = network.initial_state(src[starts].to(network.runs_on))
    state_scale = None if network is like else getattr(like, "state_scale", None)
    generator = torch.Generator().manual_seed(0)
    for number in range(len(src)):
        frames = src[(starts + number) % len(src)]
        if like.frame_bits == 8:  # rounding itself is no difference
            frames = (255 * frames).round() / 255
        if noise:
            colors = frames[:, :3]
            colors += noise * (2 * torch.rand(colors.shape, generator=generator) - 1).to(colors)
        _, pha, state = network.forward_frame(frames.to(network.runs_on), state)
        if state_scale is not None:
            grid = torch.tensor(state_scale), torch.tensor(0.0)
            state = tuple(fake_quantize(x, *grid, quant_min=-128, quant_max=127) for x in state)
        yield ((255 * pha).round() / 255 if like.frame_bits == 8 else pha).cpu()


def _difference(first: Iterable[Tensor], second: Iterable[Tensor]) -> Parity:
    """Compare two sequences of alphas, (streams, 1, H, W) each."""
    rows = []
    for one, other in zip(first, second, strict=True):
        error = (one - other).abs().flatten(1)
        rows.append(torch.stack([error.mean(1), error.amax(1), (error > 1 / 255).float().mean(1)]))
    means, highest, shares = torch.stack(rows).double().permute(1, 2, 0)  # (streams, T) each
    worst = means.mean(1).argmax()
    return Parity(
        frames=len(rows),
        mean=float(means[worst].mean()),
        highest=float(highest[worst].max()),
        share=float(shares[worst].mean()),
    )
