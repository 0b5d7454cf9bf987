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
_FOREGROUND_STRIDE = 3
"""The foreground is compared at every third row and column, which saves memory on large frames."""


class ParityError(PTQ4VMError):
    """An exported file's mattes differ too much from its model's."""


def require_tolerance(tolerance: float) -> None:
    """Raise a PTQ4VMError unless the tolerance is a possible difference of alpha."""
    if not 0 <= tolerance <= 1:
        raise PTQ4VMError(f"Expected a tolerance from 0 to 1, got {tolerance}. Leave it out.")


class Parity(NamedTuple):
    """Difference of two networks' mattes over a clip, each with its own recurrent state.

    With several streams, it describes the stream with the largest mean difference.
    """

    frames: int
    mean: float
    """Mean |Δα|."""
    highest: float
    """Maximum |Δα|."""
    share: float
    """Share of pixels that differ by more than 1/255, one step of 8 bits."""
    foreground: float = 0.0
    """Mean difference of the foreground colors, weighted by alpha; 0 if a file has none."""


class _Mattes(NamedTuple):
    """Outputs for one frame of each stream."""

    alpha: Tensor
    foreground: Tensor | None
    """Only every ``_FOREGROUND_STRIDE``-th row and column; None if the file has no foreground."""


@full_float32()
@torch.inference_mode()
def measure_parity(first: FrameModel, second: FrameModel, src: Tensor) -> Parity:
    """Compare the mattes of two networks over a clip, each on its own device.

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
        tolerance: mean difference of alpha, and of the foreground, that is always accepted.
        progress: callback, called with the number of frames done.

    Raises:
        ParityError: alpha or the foreground differs by more.
    """
    expected = _simulate(network, src, exported, progress)
    parity = _difference(expected, _play(exported, src, like=exported))
    if parity.mean <= tolerance and parity.foreground <= tolerance:
        return parity
    is_float = network.qconfig is None
    noise = _INVISIBLE if is_float else CAMERA_NOISE / 255
    by_noise = _difference(expected, _simulate(network, src, exported, progress, noise))
    for output, field in (("alpha", "mean"), ("foreground", "foreground")):
        difference, noise_effect = getattr(parity, field), getattr(by_noise, field)
        limit = tolerance + _NOISE_FACTOR * noise_effect
        if difference <= limit:
            continue
        cause = f"{exported.runtime} computes it differently. Export it for another target"
        if written.qconfig is not None:
            by_rewrites = _difference(expected, _simulate(written, src, exported, progress))
            if getattr(by_rewrites, field) > difference / 2:
                cause = (
                    "The output grids that this export adds clip or round too much. Export it for "
                    "another target, calibrate on more clips (--data.num_sequences)"
                )
        raise ParityError(
            f"The exported {output} of {network.name} differs from the "
            f"{'float' if is_float else 'calibrated'} model's by {difference:.2g} on average, over "
            f"{parity.frames} frames of {src.shape[2]}x{src.shape[3]}. The limit is {limit:.2g}, "
            f"since noise changes it by {noise_effect:.2g}. Nothing was written. {cause}, or "
            "accept the difference with `ptq4vm export --tolerance`."
        )
    return parity


def _simulate(
    network: MattingModel,
    src: Tensor,
    like: Any,
    progress: Callable[[int], None] | None,
    noise: float = 0.0,
) -> list[_Mattes]:
    """Return the mattes of :func:`_play` for a network in PyTorch."""
    frames = []
    with network.evaluating(), cached_weights(quantized_layers(network).values()):
        for mattes in _play(network, src, like, noise):
            frames.append(mattes)
            if progress is not None:
                progress(len(frames))
    return frames


def _play(network: FrameModel, src: Tensor, like: Any, noise: float = 0.0) -> Iterator[_Mattes]:
    """Yield a network's mattes for each frame, with the streams and number formats of ``like``.

    Each stream plays the clip from another frame on. ``noise`` is the largest change of a color.
    """
    streams = like.fixed_batch or 1
    starts = torch.arange(streams) * len(src) // streams
    state = network.initial_state(src[starts].to(network.runs_on))
    state_scale = None if network is like else getattr(like, "state_scale", None)
    has_foreground = not hasattr(like, "layout") or "fgr" in like.layout.mattes
    generator = torch.Generator().manual_seed(0)

    def rounded(x: Tensor) -> Tensor:  # rounding itself is no difference
        return (255 * x).round() / 255 if like.frame_bits == 8 else x

    for number in range(len(src)):
        frames = rounded(src[(starts + number) % len(src)])
        if noise:
            colors = frames[:, :3]
            colors += noise * (2 * torch.rand(colors.shape, generator=generator) - 1).to(colors)
        fgr, pha, state = network.forward_frame(frames.to(network.runs_on), state)
        if state_scale is not None:
            grid = torch.tensor(state_scale), torch.tensor(0.0)
            state = tuple(fake_quantize(x, *grid, quant_min=-128, quant_max=127) for x in state)
        foreground = rounded(_subsample(fgr).clamp(0, 1)).cpu() if has_foreground else None
        yield _Mattes(rounded(pha).cpu(), foreground)


def _subsample(x: Tensor) -> Tensor:
    return x[..., ::_FOREGROUND_STRIDE, ::_FOREGROUND_STRIDE]


def _difference(expected: Iterable[_Mattes], actual: Iterable[_Mattes]) -> Parity:
    """Compare two sequences of mattes."""
    rows = []
    for one, other in zip(expected, actual, strict=True):
        error = (one.alpha - other.alpha).abs().flatten(1)
        color_error = torch.zeros(len(error))
        if one.foreground is not None and other.foreground is not None:
            visible = (one.foreground - other.foreground).abs() * _subsample(one.alpha)
            color_error = visible.flatten(1).mean(1)
        share = (error > 1 / 255).float().mean(1)
        rows.append(torch.stack([error.mean(1), error.amax(1), share, color_error]))
    means, highest, shares, colors = torch.stack(rows).double().permute(1, 2, 0)  # (streams, T)
    worst = means.mean(1).argmax()
    return Parity(
        frames=len(rows),
        mean=float(means[worst].mean()),
        highest=float(highest[worst].max()),
        share=float(shares[worst].mean()),
        foreground=float(colors.mean(1).max()),
    )
