"""Exact passes for OpenVINO, which copies slowly around integer layers."""

import onnx
from onnx import NodeProto
from onnx.helper import get_node_attr_value

from ptq4vm.deploy.passes.simplify import (
    Links,
    fill_template,
    nodes_of,
    rename,
    replace_nodes,
    store,
)

_VECTOR = 16
"""Floats in an AVX-512 vector. Halves that don't fill a vector are slower than the copy."""
_SLOWLY_REORDERED = range(16, 65)
_TO_FIRST = """
    pixels = Transpose <perm = [0, 2, 3, 1]> (x)
    rows = Reshape (pixels, rows_shape)
    planes = Transpose <perm = [0, 3, 1, 2]> (rows)
    y = Reshape (planes, shape)
"""


def transpose_new_states(model: onnx.ModelProto) -> None:
    """Move the channels of the new states first by a Transpose, in a graph of one size.

    Integer layers have their channels last. OpenVINO's own reordering of an output with 16 to 64
    channels takes five times as long (seen in 2026.5).
    """
    for value in model.graph.output:
        shape = [side.dim_value for side in value.type.tensor_type.shape.dim]
        if len(shape) == 4 and all(shape) and shape[1] in _SLOWLY_REORDERED:
            inner = f"{value.name}_last"
            rename(model, {value.name: inner})
            names = {"x": inner, "y": value.name}
            sizes = {"rows_shape": [shape[0], 1, -1, shape[1]], "shape": shape}
            model.graph.node.extend(fill_template(model, _TO_FIRST, inner, names, **sizes))


def split_convolutions(model: onnx.ModelProto) -> None:
    """Replace an integer convolution, its activation and a Split, which copies, by two halves."""
    links = Links(model)
    replacements: dict[str, list[NodeProto]] = {}
    for split in nodes_of(model, "Split"):
        activation = links.sole(split.input[0], "Relu") or links.sole(split.input[0], "Sigmoid")
        conv = activation and links.sole(activation.input[0], "Conv")
        weight = conv and links.sole(conv.input[1], "DequantizeLinear")
        if not (activation and conv and weight) or get_node_attr_value(conv, "group") != 1:
            continue
        if not links.constants.keys() >= {*weight.input, *conv.input[2:], *split.input[1:]}:
            continue
        half = len(links.constants[weight.input[0]]) // 2
        sizes = [links.constants[name].tolist() for name in split.input[1:]]
        in_halves = len(split.output) == 2 and sizes in ([], [[half, half]])
        if get_node_attr_value(split, "axis") != 1 or not in_halves or half % _VECTOR:
            continue
        nodes = []
        for number, output in enumerate(split.output):
            rows = slice(number * half, (number + 1) * half)
            nodes += _copy_rows(model, links, [weight, conv, activation], rows)
            nodes[-1].output[0] = output
        replacements[split.output[0]] = nodes
    # The nodes that were copied are dropped later, since nothing reads them.
    replace_nodes(model, replacements)


def _copy_rows(
    model: onnx.ModelProto, links: Links, nodes: list[NodeProto], rows: slice
) -> list[NodeProto]:
    """Return copies of successive nodes that compute only some output channels."""
    suffix = f"_from_{rows.start}"
    inner = {node.output[0] for node in nodes}
    copies = []
    for node in nodes:
        copy = NodeProto()
        copy.CopyFrom(node)
        copy.name += suffix
        copy.output[0] += suffix
        for position, name in enumerate(node.input):
            if name in inner:
                copy.input[position] += suffix
            elif name in links.constants:
                copy.input[position] = store(model, name + suffix, links.constants[name][rows])
        copies.append(copy)
    return copies
