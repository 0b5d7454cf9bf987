"""Samples output positions of a quantized layer, and the input patches that produce them."""

from collections.abc import Sequence

import torch
from torch import Generator, Tensor
from torch.nn import functional

from ptq4vm.models.devices import send
from ptq4vm.quantizers import QuantizedConv2d, QuantizedLayer

_EDGE_WEIGHT = 30
"""Extra sampling weight of a pixel on the matte edge; every pixel has a base weight of 1."""


def sample_positions(
    layer: QuantizedLayer, output: Tensor, count: int, edges: Tensor | None, generator: Generator
) -> Tensor:
    """Sample output pixels of a convolution, or output rows of a linear layer.

    Args:
        layer: the layer.
        output: its output in one call.
        count: number of positions. If the output has no more than this, all are returned.
        edges: 1 on the matte edges of these frames, (N, 1, H, W); None samples uniformly.
        generator: a CPU generator, so that the samples are the same on every device.

    Returns:
        Frame, row and column indices, (3, count). For a linear layer, row indices, (1, count).
    """
    total = output.numel() // len(layer.weight)
    is_map = isinstance(layer, QuantizedConv2d)
    if total <= count:
        index = torch.arange(total)
    elif edges is None or not is_map or len(edges) != len(output):
        index = torch.randint(total, (count,), generator=generator)
    else:
        # Apple's GPUs pool wrongly if the sizes aren't divisible.
        edges = edges if edges.is_cuda else edges.cpu()
        near = functional.adaptive_max_pool2d(edges, output.shape[2:]).flatten()
        limits = (1 + _EDGE_WEIGHT * near.long()).cumsum(0)
        drawn = send(torch.randint(2**62, (count,), generator=generator), limits.device)
        index = torch.searchsorted(limits, drawn % limits[-1], right=True)
    if not is_map:
        return send(index[None], output.device)
    height, width = output.shape[2:]
    places = [index // (height * width), index // width % height, index % width]
    return send(torch.stack(places), output.device)


def sample_inputs(layer: QuantizedLayer, x: Tensor, places: Tensor) -> Tensor:
    """Return the shifted, scaled and quantized inputs at ``places``, (groups, places, inputs)."""
    if not isinstance(layer, QuantizedConv2d):
        return _as_read(layer, x.reshape(-1, x.shape[-1])[places[0]])[None]
    groups = layer.geometry.groups
    if groups == x.shape[1] > 1:
        return _depthwise_inputs(layer, x, places)
    index, is_inside = _patch_pixels(layer, places, x.shape[2:], layer.geometry.padding)
    # Padding the whole input would copy far more than is read.
    pixels = x.permute(0, 2, 3, 1).flatten(0, 2).index_select(0, (index * is_inside).flatten())
    patches = pixels.unflatten(0, index.shape).mul_(is_inside[..., None]).permute(0, 3, 1, 2)
    by_group = _as_read(layer, patches).unflatten(1, (groups, -1)).transpose(0, 1)
    return by_group.contiguous().flatten(2)


def sample_outputs(layer: QuantizedLayer, inputs: Tensor) -> Tensor:
    """Return the outputs of the unrounded weight, with shape (groups, samples, outputs)."""
    groups, _, width = inputs.shape
    weight = layer.weight.reshape(groups, -1, width)
    return torch.baddbmm(layer.bias.view(groups, 1, -1), inputs, weight.mT)


def _as_read(layer: QuantizedLayer, x: Tensor) -> Tensor:
    """Shift, scale and quantize inputs, as the layer does."""
    if layer.shifts_input:
        x = x - layer.input_shift  # type: ignore[operator]
    if layer.scales_input:
        x = x * layer.input_scale.reciprocal()  # type: ignore[union-attr]
    return x if layer.input_quantizer is None else layer.input_quantizer(x)


def _depthwise_inputs(layer: QuantizedConv2d, x: Tensor, places: Tensor) -> Tensor:
    """Quantize the whole map, since wide layers have more values in their patches than in it."""
    x = _as_read(layer, functional.pad(x, layer.input_padding))
    index, _ = _patch_pixels(layer, places, x.shape[2:], (0, 0))
    planes = x.transpose(0, 1).flatten(1).contiguous()
    return planes.index_select(1, index.flatten()).view(len(planes), len(index), -1)


def _patch_pixels(
    layer: QuantizedConv2d, places: Tensor, size: Sequence[int], padding: Sequence[int]
) -> tuple[Tensor, Tensor]:
    """Return the pixels under the kernel, (places, kh, kw), and whether each is inside its map."""
    stride, _, dilation, _ = layer.geometry
    height, width = size
    frame, row, column = places[..., None, None]
    kernel = layer.weight.shape[2:]
    kernel_rows, kernel_columns = (torch.arange(side, device=places.device) for side in kernel)
    rows = row * stride[0] - padding[0] + kernel_rows[:, None] * dilation[0]
    columns = column * stride[1] - padding[1] + kernel_columns * dilation[1]
    is_inside = (rows >= 0) & (rows < height) & (columns >= 0) & (columns < width)
    return (frame * height + rows) * width + columns, is_inside
