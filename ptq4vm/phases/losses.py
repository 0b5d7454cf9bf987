"""Losses and schedules of block reconstruction and global calibration, as pure functions."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import lru_cache

import torch
from torch import Tensor, nn

from ptq4vm.flow import warp
from ptq4vm.quantizers import QuantizedLinear

_MATTE_CHANNELS = 4
_SMALL_ERROR = 0.1
_LEAST_VARIANCE = 1e-6


def reconstruction_loss(outputs: tuple[Tensor, ...], targets: tuple[Tensor, ...]) -> Tensor:
    """Compute the squared error, summed over channels and outputs, averaged over the rest.

    The normalization is BRECQ's.

    Args:
        outputs: block outputs, each (B, T, C, h, w), including the recurrent state.
        targets: the float network's outputs, of the same shapes.
    """
    pairs = zip(outputs, targets, strict=True)
    losses = [(output - target).square().sum(2).mean() for output, target in pairs]
    return torch.stack(losses).sum()


def layerwise_loss(
    layers: Sequence[nn.Module],
    originals: Sequence[nn.Module],
    run: Callable[[], object],
    run_float: Callable[[], object],
    compare: Callable[[tuple[Tensor, ...], tuple[Tensor, ...]], Tensor] = reconstruction_loss,
) -> Tensor:
    """Return AdaRound's layer-wise loss for a block; no gradient flows between the layers.

    Args:
        layers: the quantized layers of a block.
        originals: the float layers, in the same order.
        run: runs the quantized block.
        run_float: runs the float block.
        compare: returns the loss between the quantized and the float layer outputs.
    """
    with torch.no_grad(), _recording(originals, detach=False) as targets:
        run_float()
    with _recording(layers, detach=True) as outputs:
        run()
    # Reshape to (N, 1, C, h, w), the layout of block outputs.
    return compare(
        tuple(output[:, None] for output in outputs), tuple(output[:, None] for output in targets)
    )


@contextmanager
def _recording(layers: Sequence[nn.Module], *, detach: bool) -> Iterator[list[Tensor]]:
    """Record layer outputs, (N, C, ...), in execution order; optionally detach layer inputs."""
    outputs: list[Tensor] = []

    def keep(layer: nn.Module, _: object, output: Tensor) -> None:
        channels_last = isinstance(layer, nn.Linear | QuantizedLinear)
        outputs.append(output.movedim(-1, 1) if channels_last else output)

    # With detached inputs, each layer's loss trains only its own rounding.
    def cut(_: nn.Module, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        return tuple(value.detach() for value in inputs)

    with ExitStack() as hooks:
        for layer in layers:
            hooks.enter_context(layer.register_forward_hook(keep))
            if detach:
                hooks.enter_context(layer.register_forward_pre_hook(cut))
        yield outputs


def alpha_loss(
    pha: Tensor, target: Tensor, l1_weight: float, mse_weight: float, log_weight: float = 0.0
) -> Tensor:
    """Compute the weighted sum of the absolute, squared and logarithmic mean errors of alpha."""
    error = pha - target
    loss = l1_weight * error.abs().mean() + mse_weight * error.square().mean()
    return loss + log_weight * log_error(error).mean() if log_weight else loss


def log_error(error: Tensor) -> Tensor:
    """Return a robust absolute error: linear for small errors, logarithmic for large ones.

    A wrong object then can't outweigh the many small errors along the edges.
    """
    return _SMALL_ERROR * (error.abs() / _SMALL_ERROR).log1p()


def feature_loss(values: Mapping[str, Tensor], targets: Mapping[str, Tensor]) -> Tensor:
    """Compute the mean squared error of feature maps, normalized by each frame's variance.

    Feature maps are the block outputs (B, T, C, h, w) with more than 4 channels. Images, mattes and
    the narrower maps of a slim decoder are skipped. The loss is 0 without feature maps, as in a
    single-block network.
    """
    frame = (2, 3, 4)
    means, norms, distances, sizes = [], [], [], []
    for name, target in targets.items():
        if target.shape[2] > _MATTE_CHANNELS and values[name].shape == target.shape:
            means.append(target.mean(frame))
            # vector_norm avoids materializing the squares.
            norms.append(torch.linalg.vector_norm(target, dim=frame))
            distances.append(torch.linalg.vector_norm(values[name] - target, dim=frame))
            sizes.append(target[0, 0].numel())
    if not sizes:
        return targets["pha"].new_zeros(())
    # Stack all maps to (maps, B, T) to save kernel launches.
    size = _constants(tuple(sizes), means[0].dtype, means[0].device).view(-1, 1, 1)
    errors = torch.stack(distances).square() / size
    # The variance is E[x²] - E[x]² over all channels of a frame. The clamp guards flat maps.
    variances = torch.stack(norms).square() / size - torch.stack(means).square()
    return (errors / variances.clamp(min=_LEAST_VARIANCE)).mean()


@lru_cache(maxsize=16)
@torch.inference_mode(False)
def _constants(values: tuple[int, ...], dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return values on a device, without copying them in each step."""
    return torch.tensor(values, dtype=dtype, device=device)


def temporal_loss(pha: Tensor, previous: Tensor, flow: Tensor, visible: Tensor) -> Tensor:
    """Compute the temporal loss ‖α̂_t - warp(α̂_{t-1})‖₁, averaged over the visible pixels.

    The average is per clip and then over clips, so that the gradient doesn't depend on how clips
    are distributed over ranks.

    Args:
        pha: alpha of frame t, (B, 1, H, W).
        previous: alpha of frame t-1, (B, 1, H, W).
        flow: backward optical flow in pixels, (B, 2, H, W).
        visible: (B, 1, H, W), 0 for pixels occluded in one of the frames.
    """
    error = (pha - warp(previous, flow)).abs() * visible
    return (error.sum((1, 2, 3)) / visible.sum((1, 2, 3)).clamp(min=1.0)).mean()


def sum_terms(terms: Mapping[str, Tensor]) -> Tensor:
    """Return the sum of the loss terms, a scalar."""
    return torch.stack(list(terms.values())).sum()


def cosine(progress: float) -> float:
    """Return the cosine schedule, falling from 1 to 0 as progress goes from 0 to 1."""
    return 0.5 * (1.0 + math.cos(math.pi * min(max(progress, 0.0), 1.0)))
