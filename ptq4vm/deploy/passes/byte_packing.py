"""4-bit weights, packed two per byte. Runtimes still multiply them as int8.

OpenVINO and ONNX Runtime compute in float where weights have ONNX's type INT4. So the file has
bytes, and ordinary operators that unpack them. These read only constants: a runtime computes them
once, when it loads the model, and then has the graph of int8 weights.
"""

import numpy as np
import onnx
from onnx import NodeProto, TensorProto, numpy_helper
from onnx.helper import get_node_attr_value, make_node

from ptq4vm.deploy.passes.simplify import nodes_of, set_nodes, store

_FEWEST = 2048
"""Minimum number of weights to pack. With fewer, the unpacking nodes cancel most of the saving."""
_TABLE = "halves_of_bytes"


def pack_in_bytes(model: onnx.ModelProto) -> None:
    """Store int8 weights in 4 bits, in place, where each channel spans at most 16 codes."""
    stored = {tensor.name: tensor for tensor in model.graph.initializer}
    unpacking: list[NodeProto] = []
    for node in nodes_of(model, "DequantizeLinear"):
        tensor = stored.pop(node.input[0], None)  # once, also if the layer is called twice
        if tensor is None or tensor.data_type != TensorProto.INT8:
            continue
        codes = numpy_helper.to_array(tensor).astype(np.int32)
        if codes.size < _FEWEST or codes.size % 2:
            continue
        channel_axis = get_node_attr_value(node, "axis")
        other_axes = tuple(axis for axis in range(codes.ndim) if axis != channel_axis)
        lowest = codes.min(other_axes, keepdims=True)
        if np.max(codes - lowest) < 16:
            unpacking += _store_packed(model, tensor.name, codes, lowest)
            model.graph.initializer.remove(tensor)
    if unpacking:
        halves = [divmod(byte, 16) for byte in range(256)]
        store(model, _TABLE, np.array(halves, np.int32))
        set_nodes(model, [*unpacking, *model.graph.node])


def _store_packed(
    model: onnx.ModelProto, name: str, codes: np.ndarray, lowest: np.ndarray
) -> list[NodeProto]:
    """Store codes minus their channel's minimum; return the nodes that restore ``name``."""
    high, low = (codes - lowest).reshape(-1, 2).T
    packed = store(model, f"{name}_packed", (16 * high + low).astype(np.uint8))
    shape = store(model, f"{name}_shape", np.array(codes.shape, np.int64))
    offset = store(model, f"{name}_lowest", lowest)
    # In int32, since apps may have ONNX Runtime 1.19 or older, which adds no int8.
    return [
        make_node("Cast", [packed], [f"{name}_bytes"], to=TensorProto.INT32),
        make_node("Gather", [_TABLE, f"{name}_bytes"], [f"{name}_pairs"]),
        make_node("Reshape", [f"{name}_pairs", shape], [f"{name}_levels"]),
        make_node("Add", [f"{name}_levels", offset], [f"{name}_wide"]),
        make_node("Cast", [f"{name}_wide"], [name], to=TensorProto.INT8),
    ]
