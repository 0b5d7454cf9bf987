"""Limits on weight codes that prevent 16-bit saturation in 8-bit integer kernels.

x86 CPUs without VNNI multiply unsigned activations by signed weights and add two neighbouring
products at once (vpmaddubsw), saturating at 16 bits. OpenVINO pairs channels 2i and 2i + 1 at each
kernel position. ONNX Runtime flattens the kernel, channels last, and pairs inputs 2i and 2i + 1.
Both pairings were measured by testing every pair of inputs. Depthwise kernels don't pair inputs.
"""

import torch
from torch import Tensor

LARGEST_PAIR = 128
"""Largest sum of two same-sign codes that can't saturate: 128 · 255 < 2^15."""


def largest_pair(codes: Tensor) -> Tensor:
    """Return the largest absolute sum of paired same-sign codes, (out channels,).

    Args:
        codes: weight codes of a non-depthwise layer, (out channels, in channels, ...).
    """
    if codes[0].numel() == 1:  # a single input has no partner
        return codes.flatten().abs()
    return _sums(_paired(codes)).amax(1)


def fit_pairs(codes: Tensor) -> Tensor:
    """Shrink the larger code of each pair until no sum exceeds :data:`LARGEST_PAIR`.

    Args:
        codes: as for :func:`largest_pair`.
    """
    if not _sums(_paired(codes)).gt(LARGEST_PAIR).any():
        return codes
    pairs = _pairs(codes)
    flat = _inputs_last(codes)
    # With an odd number of channels, an input can be in two pairs, so one pass may not be enough.
    while True:
        paired_codes = flat[:, pairs]  # (out channels, pairs, 2)
        excess = _sums(paired_codes) - LARGEST_PAIR
        if not excess.gt(0).any():
            break
        larger_is_second = paired_codes.abs().argmax(-1).bool()
        larger_inputs = torch.where(larger_is_second, pairs[:, 1], pairs[:, 0])
        change = excess.clamp(min=0) * flat.gather(1, larger_inputs).sign()
        flat = flat.scatter_add(1, larger_inputs, -change)
    # Undo _inputs_last.
    channels = codes.shape[1]
    return flat.view(len(flat), -1, channels).movedim(-1, 1).reshape(codes.shape)


def _inputs_last(codes: Tensor) -> Tensor:
    """Flatten to (out channels, inputs), in channels-last order."""
    return codes.reshape(*codes.shape[:2], -1).movedim(1, -1).flatten(1)


def _paired(codes: Tensor) -> Tensor:
    """Return the paired codes, (out channels, pairs, 2)."""
    flat = _inputs_last(codes)
    return flat[:, _pairs(codes)] if codes.shape[1] % 2 else flat.unflatten(1, (-1, 2))


def _pairs(codes: Tensor) -> Tensor:
    """Return the indices of the paired inputs, (pairs, 2)."""
    channels = codes.shape[1]
    inputs = torch.arange(codes[0].numel(), device=codes.device)
    # If the count is odd, the last input has no partner.
    even_channels = channels - channels % 2
    even_inputs = len(inputs) - len(inputs) % 2
    within_places = inputs.view(-1, channels)[:, :even_channels].reshape(-1, 2)
    across_places = inputs[:even_inputs].reshape(-1, 2)
    return torch.cat([within_places, across_places]).unique(dim=0)


def _sums(pairs: Tensor) -> Tensor:
    """Return max(abs(a + b), abs(a), abs(b)) for each pair of codes (a, b) in (..., 2)."""
    first, second = pairs.unbind(-1)
    return (first + second).abs_().maximum(first.abs()).maximum(second.abs())
