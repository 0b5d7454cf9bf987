"""Exact passes for ONNX Runtime, which stores the maps around integer layers with channels last.

It moves its transposes through most operators, until they cancel. These passes remove what
stops them, and write operators so that they are fast in that layout.
"""

import numpy as np
import onnx
from onnx import NodeProto

from ptq4vm.deploy.passes.simplify import (
    Links,
    fill_template,
    infer_shapes,
    nodes_of,
    rename,
    replace_nodes,
    set_nodes,
)

_FEW = 8
"""With fewer channels, a map is faster with channels first."""
_MANY = 64
"""With this many channels, starting the loop over a pixel's channels takes little of its time."""

_ANY_LAYOUT = {
    "Add", "Clip", "Concat", "DequantizeLinear", "Div", "HardSigmoid", "HardSwish", "LeakyRelu",
    "MaxPool", "Mul", "Pad", "QuantizeLinear", "Relu", "Resize", "Sigmoid", "Slice", "Split", "Sub",
    "Tanh",
}  # fmt: skip
"""Operators through which ONNX Runtime moves a transpose."""

# Flatten copies nothing, and hides the first transpose, which would cancel against the second.
_TO_LAST = """
    pixels = Transpose <perm = [0, 2, 3, 1]> (map)
    shape = Shape (pixels)
    flat = Flatten (pixels)
    same = Reshape (flat, shape)
    result = Transpose <perm = [0, 3, 1, 2]> (same)
"""
# The number of pixels could overflow float16. So the product takes a fixed share of each pixel,
# and height and width correct that one after the other.
_AVERAGE = """
    pixels = Transpose <perm = [0, 2, 3, 1]> (x)
    rows = Reshape (pixels, rows_shape)
    shape = Shape (rows)
    count = Gather (shape, second)
    shares = Expand (share, count)
    sums = MatMul (shares, rows)
    sides = Shape (pixels)
    float_sides = Cast <to = 1> (sides)
    height = Gather (float_sides, second)
    width = Gather (float_sides, third)
    per_row = Div (whole, height)
    correction = Div (per_row, width)
    means = Mul (sums, correction)
    y = Reshape (means, means_shape)
"""
_SHARE = np.array([2**-14], dtype=np.float32)
"""The smallest normal number of float16."""
_ROW = """
    shape = Shape (x)
    width = Gather (shape, last)
    row = Expand (values, width)
"""


def integer_outputs(model: onnx.ModelProto) -> set[str]:
    """Return the outputs of the convolutions that run as integers. Their bias is int32."""
    constants = Links(model).constants
    codes = {name for name, values in constants.items() if values.dtype == np.int32}
    biases = {x.output[0] for x in nodes_of(model, "DequantizeLinear") if x.input[0] in codes}
    return {conv.output[0] for conv in nodes_of(model, "Conv") if conv.input[-1] in biases}


def transpose_joining_maps(model: onnx.ModelProto) -> None:
    """Transpose maps that join integer outputs, such as recurrent states, to channels last.

    Otherwise the result has channels first, and so have all maps up to the next layer. Resizing
    them takes three times as long.
    """
    constants = Links(model).constants
    shapes = infer_shapes(model)
    are_last = integer_outputs(model)
    transposed: set[str] = set()
    nodes: list[NodeProto] = []
    for node in model.graph.node:
        if node.op_type in _ANY_LAYOUT and not are_last.isdisjoint(node.input):
            are_last.update(node.output)
            for position, name in enumerate(node.input):
                if name in are_last or name in constants or len(shapes[name]) != 4:
                    continue
                if name not in transposed:
                    transposed.add(name)
                    names = {"map": name, "result": f"{name}_last"}
                    nodes += fill_template(model, _TO_LAST, name, names)
                node.input[position] = f"{name}_last"
        nodes.append(node)
    set_nodes(model, nodes)
    # The readers of a new state would share the transpose of that output, and get channels first.
    for name in [value.name for value in model.graph.output if value.name in are_last]:
        inner = f"{name}_inner"
        rename(model, {name: inner})
        names = {"map": inner, "result": name}
        model.graph.node.extend(fill_template(model, _TO_LAST, inner, names))


def average_by_products(model: onnx.ModelProto) -> None:
    """Write global averages as matrix products over the pixels, which need no transpose."""
    shapes = infer_shapes(model)
    replacements = {}
    shares = {"share": _SHARE, "whole": 1 / _SHARE}
    for node in nodes_of(model, "GlobalAveragePool"):
        x, y = node.input[0], node.output[0]
        if len(shape := shapes[x]) == 4 and shape[1] >= _FEW:
            sizes = {"rows_shape": [0, -1, shape[1]], "means_shape": [0, shape[1], 1, 1]}
            sizes |= {"second": [1], "third": [2]}
            names = {"x": x, "y": y}
            replacements[y] = fill_template(model, _AVERAGE, y, names, **sizes, **shares)
    replace_nodes(model, replacements)


def repeat_along_rows(model: onnx.ModelProto) -> None:
    """Repeat per-channel constants for a whole row, so that one loop covers many pixels."""
    constants = Links(model).constants
    shapes = infer_shapes(model)
    inputs = {value.name for value in model.graph.input}
    replacements = {}
    for node in (*nodes_of(model, "Mul"), *nodes_of(model, "Sub")):
        # With open sizes, OpenVINO would compute a state's product wrongly (seen in 2026.5).
        if node.input[0] in inputs:
            continue
        values = constants.get(node.input[1], np.zeros(()))
        is_per_channel = values.shape[1:] == (1, 1) and _FEW <= len(values) < _MANY
        if is_per_channel and len(shape := shapes[node.input[0]]) == 4 and shape[3] != 1:
            names = {"x": node.input[0], "values": node.input[1]}
            nodes = fill_template(model, _ROW, f"{node.output[0]}_row", names, last=[3])
            node.input[1] = nodes[-1].output[0]
            replacements[node.output[0]] = [*nodes, node]
    replace_nodes(model, replacements)
