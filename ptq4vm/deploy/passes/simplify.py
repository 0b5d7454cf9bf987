"""Exact in-place passes over ONNX graphs, for speed, size and runtime compatibility."""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from copy import deepcopy
from typing import Any

import numpy as np
import onnx
from onnx import NodeProto, TensorProto, numpy_helper
from onnx.helper import get_node_attr_value, make_node

_MOVING = ("Concat", "MaxPool", "Reshape", "Slice", "Transpose")


class Links:
    """Snapshot of a graph's nodes and constants, indexed by tensor name."""

    def __init__(self, model: onnx.ModelProto) -> None:
        graph = model.graph
        self.made_by = {name: node for node in graph.node for name in node.output}
        self.reads = Counter(name for node in graph.node for name in _read_by(node))
        self.reads.update(value.name for value in graph.output)
        self.constants = {
            tensor.name: numpy_helper.to_array(tensor) for tensor in graph.initializer
        }
        for node in nodes_of(model, "Constant"):
            if node.attribute[0].name == "value":
                self.constants[node.output[0]] = numpy_helper.to_array(node.attribute[0].t)

    def sole(self, name: str, kind: str) -> NodeProto | None:
        """Return a tensor's producer if it is of this kind and the tensor has one reader."""
        node = self.made_by.get(name)
        return node if node and node.op_type == kind and self.reads[name] == 1 else None


def _read_by(node: NodeProto) -> Iterator[str]:
    """Yield the names that a node reads, in its subgraphs too."""
    yield from node.input
    for attribute in node.attribute:
        yield from (value.name for value in attribute.g.output)
        for inner in attribute.g.node:
            yield from _read_by(inner)


def nodes_of(model: onnx.ModelProto, kind: str) -> list[NodeProto]:
    """List the nodes of a kind. The list is safe to iterate while the graph changes."""
    return [node for node in model.graph.node if node.op_type == kind]


def parse_nodes(text: str) -> list[NodeProto]:
    """Parse nodes from lines in ONNX's text format."""
    nodes = [onnx.parser.parse_node(line) for line in text.splitlines() if line.strip()]
    for node in nodes:
        node.ClearField("domain")  # which the parser sets to nothing
    return nodes


def store(model: onnx.ModelProto, name: str, value: Any) -> str:
    """Add an initializer and return its name."""
    model.graph.initializer.append(numpy_helper.from_array(np.asarray(value), name))
    return name


def fill_template(
    model: onnx.ModelProto, template: str, prefix: str, names: dict[str, str], **constants: Any
) -> list[NodeProto]:
    """Return the nodes of a template, with these names of tensors. All others get the prefix."""
    for name, value in constants.items():
        store(model, f"{prefix}_{name}", value)
    nodes = parse_nodes(template)
    for new in nodes:
        for side in (new.input, new.output):
            side[:] = [names.get(name, f"{prefix}_{name}") for name in side]
    return nodes


def rename(model: onnx.ModelProto, names: Mapping[str, str]) -> None:
    """Rename tensors in all nodes; the graph's own inputs and outputs keep their names."""
    for node in model.graph.node:
        for side in (node.input, node.output):
            side[:] = [names.get(name, name) for name in side]


def set_nodes(model: onnx.ModelProto, nodes: list[NodeProto]) -> None:
    """Replace all nodes."""
    del model.graph.node[:]
    model.graph.node.extend(nodes)


def replace_nodes(model: onnx.ModelProto, replacements: Mapping[str, list[NodeProto]]) -> None:
    """Replace nodes, which are given by their first output."""
    nodes: list[NodeProto] = []
    for node in model.graph.node:
        nodes += replacements.get(node.output[0], [node])
    set_nodes(model, nodes)


def _insert_before(model: onnx.ModelProto, reader: NodeProto, node: NodeProto) -> None:
    model.graph.node.insert(list(model.graph.node).index(reader), node)


def _infer_values(model: onnx.ModelProto) -> list[onnx.ValueInfoProto]:
    # Without the values of weights, which inference would copy several times.
    light = deepcopy(model)
    for tensor in light.graph.initializer:
        if len(tensor.dims) > 1 and tensor.data_type in (TensorProto.FLOAT, TensorProto.INT8):
            tensor.ClearField("raw_data")
    graph = onnx.shape_inference.infer_shapes(light, data_prop=True).graph
    return [*graph.input, *graph.value_info, *graph.output]


def infer_types(model: onnx.ModelProto) -> dict[str, int]:
    """Return the element types of all computed tensors by name."""
    return {value.name: value.type.tensor_type.elem_type for value in _infer_values(model)}


def infer_shapes(model: onnx.ModelProto) -> dict[str, list[int]]:
    """Return the shapes of all tensors by name, with 0 for dynamic sizes."""
    shapes: dict[str, list[int]] = defaultdict(lambda: [0, 0])
    for value in _infer_values(model):
        shapes[value.name] = [dim.dim_value for dim in value.type.tensor_type.shape.dim]
    # ONNX forgets all sides after a crop to a dynamic size, although the channels stay.
    constants = Links(model).constants
    for node in nodes_of(model, "Slice"):
        source, result = shapes[node.input[0]], shapes[node.output[0]]
        if _is_crop(node, constants) and len(source) == len(result) == 4:
            result[:2] = source[:2]
    return shapes


def _is_crop(slicing: NodeProto, constants: Mapping[str, Any]) -> bool:
    """Return whether a Slice cuts only rows and columns."""
    axes = constants.get(slicing.input[3]) if len(slicing.input) > 3 else None
    return axes is not None and bool(np.all(axes >= 2))


def _is_dense(conv: NodeProto) -> bool:
    return all(attribute.i == 1 for attribute in conv.attribute if attribute.name == "group")


def drop_whole_slices(model: onnx.ModelProto) -> None:
    """Remove Slice nodes that keep the whole tensor.

    With constant sizes, crops to an input's size often keep everything.
    """
    shapes = infer_shapes(model) if nodes_of(model, "Slice") else {}
    constants = Links(model).constants
    outputs = {value.name for value in model.graph.output}
    for node in nodes_of(model, "Slice"):
        source, *bound_names = node.input
        shape = shapes.get(source)
        is_constant = all(name in constants for name in bound_names)
        if shape is None or not is_constant or len(bound_names) < 3 or node.output[0] in outputs:
            continue
        starts, ends, axes, *steps = [constants[name].tolist() for name in bound_names]
        keeps_everything = all(
            start == 0 and 0 < shape[axis] <= end
            for start, end, axis in zip(starts, ends, axes, strict=True)
        )
        has_unit_steps = all(step == [1] * len(axes) for step in steps)
        if keeps_everything and has_unit_steps:
            model.graph.node.remove(node)
            rename(model, {node.output[0]: source})


def drop_unread_channels(model: onnx.ModelProto) -> None:
    """Compute only the channels of a convolution that are read.

    Where one slice of channels is all that is read, the others' weights and the Slice are removed.
    """
    links = Links(model)
    constants = links.constants
    for slicing in nodes_of(model, "Slice"):
        conv = links.sole(slicing.input[0], "Conv")
        bounds = [int(bound) for name in slicing.input[1:] for bound in constants.get(name, ())]
        if conv is None or not _is_dense(conv) or len(bounds) != 4:
            continue
        start, end, axis, step = bounds
        if axis != 1 or step != 1:
            continue
        # Weight and bias are stored, or dequantized from what is; others are left alone.
        sources = [links.made_by[name] for name in conv.input[1:] if name not in constants]
        if not all(
            node.op_type == "DequantizeLinear" and constants.keys() >= {*node.input}
            for node in sources
        ):
            continue
        for node in (conv, *sources):
            for position, name in enumerate(node.input):
                if name in constants and constants[name].ndim > 0:
                    rows = constants[name][start:end]
                    node.input[position] = store(model, f"{name}_read", rows)
        conv.output[:] = slicing.output
        model.graph.node.remove(slicing)


def align_channels(model: onnx.ModelProto, multiple: int = 4) -> None:
    """Pad the concatenated inputs of integer convolutions to an aligned number of channels.

    The padding repeats channels, with weights of 0. ONNX Runtime reads aligned inputs in place. It
    copies other inputs for each kernel position, which takes twice the time (seen in 1.32).
    """
    shapes = infer_shapes(model)
    links = Links(model)
    for conv in nodes_of(model, "Conv"):
        concat: NodeProto | None = conv
        for operator in ("DequantizeLinear", "QuantizeLinear", "Concat"):
            concat = concat and links.sole(concat.input[0], operator)
        weight = links.made_by.get(conv.input[1])
        if concat is None or weight is None or not weight.input or not _is_dense(conv):
            continue
        codes = links.constants.get(weight.input[0])
        if codes is None:
            continue
        missing = -codes.shape[1] % multiple
        if missing == 0 or shapes[concat.input[0]][1] < missing:
            continue
        name = f"{concat.output[0]}_repeated"
        bounds = [
            store(model, f"{name}_start", [0]),
            store(model, f"{name}_end", [missing]),
            store(model, f"{name}_axis", [1]),
        ]
        repeating = make_node("Slice", [concat.input[0], *bounds], [name], name=name)
        _insert_before(model, concat, repeating)
        concat.input.append(name)
        filled_codes = np.pad(codes, ((0, 0), (0, missing), (0, 0), (0, 0)))
        weight.input[0] = store(model, f"{weight.input[0]}_filled", filled_codes)


def move_codes(model: onnx.ModelProto) -> None:
    """Quantize before the operators that only select or move values, instead of after them.

    Bytes are a quarter of the work. Values that were just dequantized from the same grid keep their
    codes.
    """
    links = Links(model)

    def grid_of(node: NodeProto) -> list[Any]:
        return [links.constants[name].tolist() for name in node.input[1:]]

    def codes_of(name: str, quantize: NodeProto, nodes: list[NodeProto]) -> str:
        """Add the nodes that compute a tensor on a quantizer's grid, and return its name."""
        source = links.made_by.get(name, NodeProto())
        if source.op_type == "DequantizeLinear" and grid_of(source) == grid_of(quantize):
            return source.input[0]
        if source.op_type in _MOVING and links.reads[name] == 1:
            node = NodeProto(op_type=source.op_type, input=source.input, attribute=source.attribute)
            maps = node.input[:] if node.op_type == "Concat" else node.input[:1]
            node.input[: len(maps)] = [codes_of(each, quantize, nodes) for each in maps]
        else:
            node = make_node("QuantizeLinear", [name, *quantize.input[1:]], [])
        node.name = f"{quantize.output[0]}_{len(nodes)}"
        node.output.append(node.name)
        nodes.append(node)
        return node.name

    replacements = {}
    for quantize in nodes_of(model, "QuantizeLinear"):
        source = links.made_by.get(quantize.input[0], NodeProto())
        if source.op_type in _MOVING and links.constants[quantize.input[1]].size == 1:
            nodes: list[NodeProto] = []
            codes_of(quantize.input[0], quantize, nodes)
            nodes[-1].output[0] = quantize.output[0]
            replacements[quantize.output[0]] = nodes
    replace_nodes(model, replacements)
    drop_unread(model)


def repeat_sums(model: onnx.ModelProto) -> None:
    """Compute a sum twice if two quantizers read it, as after a residual unit.

    ONNX Runtime adds int8 values only if a single quantizer reads the sum.
    """
    links = Links(model)
    for add in nodes_of(model, "Add"):
        readers = [node for node in model.graph.node if add.output[0] in node.input]
        are_quantizers = all(node.op_type == "QuantizeLinear" for node in readers)
        if len(readers) != 2 or links.reads[add.output[0]] != 2 or not are_quantizers:
            continue
        # In another order, since ONNX Runtime merges equal nodes.
        name = f"{add.output[0]}_repeated"
        repeated = make_node("Add", [add.input[1], add.input[0]], [name], name=name)
        _insert_before(model, readers[1], repeated)
        readers[1].input[0] = name


def unshare_constants(model: onnx.ModelProto) -> None:
    """Give each node its own initializers; torch's exporter shares equal ones.

    For sums without saturation, ONNX Runtime rewrites the zero point of each weight and fails on a
    shared one (seen in 1.32). Readers of QONNX and of AIMET's encodings look for initializers.
    """
    constants = {tensor.name: tensor for tensor in model.graph.initializer}
    for node in nodes_of(model, "Identity"):
        if shared := constants.get(node.input[0]):
            model.graph.initializer.add().CopyFrom(shared)
            model.graph.initializer[-1].name = node.output[0]
            constants[node.output[0]] = shared
            model.graph.node.remove(node)


def share_weights(model: onnx.ModelProto) -> None:
    """Store equal weights once.

    torch's exporter writes the transposed weights of a linear layer for each call of the layer.
    Grids and biases stay apart, see :func:`unshare_constants`.
    """
    first_names: dict[tuple[Any, ...], str] = {}
    names: dict[str, str] = {}
    for tensor in list(model.graph.initializer):
        if len(tensor.dims) < 2 or not tensor.raw_data:
            continue
        values = hashlib.sha256(tensor.raw_data).digest()
        first_name = first_names.setdefault((tensor.data_type, *tensor.dims, values), tensor.name)
        if first_name != tensor.name:
            names[tensor.name] = first_name
            model.graph.initializer.remove(tensor)
    rename(model, names)


def keep_zero_biases(model: onnx.ModelProto) -> None:
    """Replace zero biases with values too small to change a sum.

    OpenVINO removes a bias of 0. It then moves the scales of an integer layer's outputs behind a
    Reshape and a Transpose, at a dynamic size to the wrong axis (seen in 2026.5).
    """
    bias_names = {name for node in nodes_of(model, "Conv") for name in node.input[2:]}
    for tensor in model.graph.initializer:
        if tensor.name not in bias_names:
            continue
        bias = numpy_helper.to_array(tensor)
        if not bias.any():
            tiny = np.full_like(bias, np.finfo(np.float32).tiny)
            tensor.CopyFrom(numpy_helper.from_array(tiny, tensor.name))


def store_biases_as_floats(model: onnx.ModelProto) -> None:
    """Replace biases of int32, which TensorRT doesn't dequantize, by floats."""
    constants = Links(model).constants
    for node in nodes_of(model, "DequantizeLinear"):
        codes = constants.get(node.input[0])
        if codes is not None and codes.dtype == np.int32:
            bias = codes * constants[node.input[1]]
            store(model, node.output[0], bias.astype(np.float32))
            model.graph.node.remove(node)


def drop_unread(model: onnx.ModelProto) -> None:
    """Remove nodes and initializers that nothing reads.

    Other transformations and torch's exporter leave some; ONNX Runtime warns of each.
    """
    graph, reads = model.graph, Links(model).reads
    for node in reversed(list(graph.node)):
        if not any(reads[name] for name in node.output):
            graph.node.remove(node)
            reads.subtract(_read_by(node))
    for tensor in [tensor for tensor in graph.initializer if not reads[tensor.name]]:
        graph.initializer.remove(tensor)


INT4_OPSET = 21
_INT4_IR_VERSION = 10


def pack_four_bits(model: onnx.ModelProto) -> None:
    """Store weights as INT4 or UINT4 where their codes fit, and set opset 21.

    Weights behind DequantizeLinear become INT4 if all codes are in [-8, 7], and UINT4 if a
    zero point per channel moves them to [0, 15]; others stay int8. The model must have opset 20:
    for the operators in use, opset 21 only adds types.
    """
    stored = {tensor.name: tensor for tensor in model.graph.initializer}
    zero_point_names: dict[str, str] = {}
    for node in nodes_of(model, "DequantizeLinear"):
        name = node.input[0]
        if name in zero_point_names:  # of a layer that is called twice
            node.input[2] = zero_point_names[name]
            continue
        if name not in stored or stored[name].data_type != TensorProto.INT8:
            continue
        codes = numpy_helper.to_array(stored[name])
        axis = get_node_attr_value(node, "axis")
        channels_first = np.moveaxis(codes, axis, 0)
        # Differences of int8 need more than 8 bits.
        by_channel = channels_first.reshape(len(channels_first), -1).astype(np.int16)
        lowest = by_channel.min(axis=1)
        highest = by_channel.max(axis=1)
        if np.min(lowest) >= -8 and np.max(highest) <= 7:
            data_type = TensorProto.INT4
            zero_points = np.zeros_like(lowest)
        else:
            data_type = TensorProto.UINT4
            zero_points = np.maximum(-lowest, 0)
            if np.max(highest + zero_points) > 15:
                continue
        shape = [1] * codes.ndim
        shape[axis] = -1
        stored[name].CopyFrom(_packed(name, codes + zero_points.reshape(shape), data_type))
        zero_point_name = f"{name}_zero_point"
        model.graph.initializer.append(_packed(zero_point_name, zero_points, data_type))
        zero_point_names[name] = zero_point_name
        node.input[2] = zero_point_name
    for entry in model.opset_import:
        if entry.domain in ("", "ai.onnx"):
            entry.version = INT4_OPSET
    model.ir_version = max(model.ir_version, _INT4_IR_VERSION)


def _packed(name: str, codes: np.ndarray, kind: int) -> TensorProto:
    """Return a constant of 4-bit codes, two in a byte, the first in the low bits."""
    nibbles = np.pad(codes.ravel().astype(np.uint8) & 15, (0, codes.size % 2))
    low = nibbles[0::2]
    high = nibbles[1::2]
    packed = low | (high << 4)
    return TensorProto(name=name, data_type=kind, dims=codes.shape, raw_data=packed.tobytes())
