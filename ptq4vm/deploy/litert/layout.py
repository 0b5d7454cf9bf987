"""Mapping of ONNX tensors to LiteRT's channels-last tensors.

Reshapes and transposes write nothing at first. Once their result is read, all of them together
become at most one TRANSPOSE. So a network that has its channels last needs none, and a channel
shuffle needs no fifth axis, which LiteRT's GPU lacks.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ptq4vm.deploy.litert.flatbuffer import TFLiteGraph


class Unsupported(Exception):
    """An operator variant that can't be exported. The message follows the operator's name."""


class View(NamedTuple):
    """An ONNX tensor that has the values of a LiteRT tensor, in any order."""

    tensor: int
    places: NDArray[Any]
    """Index of each value in the flattened LiteRT tensor, in the shape of the ONNX tensor."""


def stored_shape(shape: Sequence[int]) -> list[int]:
    """Return LiteRT's shape for (B, C, H, W). Missing axes come first, as in broadcasting."""
    if len(shape) > 4:
        raise Unsupported(f"on a tensor of shape {tuple(shape)}")
    batch, channels, height, width = [1] * (4 - len(shape)) + list(shape)
    return [1, height, width, batch * channels]


def stored_axis(axis: int, rank: int) -> int:
    """Convert an ONNX axis to the LiteRT axis."""
    return (0, 3, 1, 2)[axis % rank - rank]


def number_places(shape: Sequence[int]) -> NDArray[Any]:
    """Return the flat indices of a tensor that has the same order in ONNX and LiteRT."""
    return np.arange(math.prod(shape), dtype=np.int32).reshape(shape)


def has_onnx_order(view: View) -> bool:
    """Return whether a view has four axes, and its values are stored in that order."""
    return view.places.ndim == 4 and np.array_equal(view.places, number_places(view.places.shape))


def view_of(graph: TFLiteGraph, tensor: int, shape: Sequence[int]) -> View:
    """Return a view with this ONNX shape of a channels-last tensor."""
    return View(tensor, number_places(graph.shape(tensor)).transpose(0, 3, 1, 2).reshape(shape))


def store_channels_last(graph: TFLiteGraph, view: View) -> int:
    """Return a tensor of :func:`stored_shape` with the values of a view."""
    _, height, width, channels = stored_shape(view.places.shape)
    places = view.places.reshape(1, channels, height, width).transpose(0, 2, 3, 1)
    return store(graph, View(view.tensor, places))


def store(graph: TFLiteGraph, view: View) -> int:
    """Return a tensor with the shape and order of a view."""
    tensor = view.tensor
    sides, order = _find_transposition(view.places.ravel())
    if order != sorted(order):
        inputs = [_reshape(graph, graph.convert(tensor, None), sides), graph.integers(order)]
        tensor = graph.operator("TRANSPOSE", inputs, [sides[axis] for axis in order])
    return _reshape(graph, tensor, list(view.places.shape))


def _reshape(graph: TFLiteGraph, tensor: int, shape: list[int]) -> int:
    if graph.shape(tensor) == shape:
        return tensor
    return graph.operator("RESHAPE", [tensor, graph.integers(shape)], shape, graph.grids[tensor])


def _find_transposition(places: NDArray[Any]) -> tuple[list[int], list[int]]:
    """Return the shape and the permutation that turn 0, 1, 2, ... into these indices."""
    axes: list[tuple[int, int]] = []  # stride and length of each axis of the result
    starts = places
    while len(starts) > 1:
        # The last axis goes on while the step stays the same.
        steps = np.diff(starts, append=starts[-1])
        length = int(np.argmax(steps != steps[0])) + 1
        axes.insert(0, (int(steps[0]), length))
        starts = starts[::length]
    by_stride = sorted(axes, reverse=True)
    ones = max(4 - len(axes), 0)
    sides = [1] * ones + [length for _, length in by_stride]
    order = [*range(ones), *(ones + by_stride.index(axis) for axis in axes)]
    is_whole = math.prod(sides) == len(places)
    if not is_whole or not np.array_equal(number_places(sides).transpose(order).ravel(), places):
        raise Unsupported("after several shuffles in a row")
    return sides, order
