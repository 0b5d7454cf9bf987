"""Prune an ONNX file to some of its outputs, since ONNX Runtime computes all that a file has."""

from collections.abc import Collection, Iterator

from ptq4vm.matting.runtimes.description import GRAPH
from ptq4vm.matting.runtimes.protobuf import as_text, read_fields, write_fields

# Numbers in onnx.proto: fields of GraphProto, NodeProto, AttributeProto and ValueInfoProto.
_NODE, _GRAPH_OUTPUT = 1, 12
_INPUT, _OUTPUT, _ATTRIBUTE = 1, 2, 5
_SUBGRAPH = 6
_NAME = 1


def keep_outputs(content: bytes, names: Collection[str]) -> bytes:
    """Return an ONNX model with only these outputs, and the nodes that they need."""
    (graph,) = read_fields(memoryview(content))[GRAPH]
    fields = read_fields(graph)
    outputs = [port for port in fields[_GRAPH_OUTPUT] if as_text(read_fields(port)[_NAME]) in names]
    needed = {name.encode() for name in names}
    nodes = []
    for node in reversed(fields[_NODE]):  # readers come after writers
        if not needed.isdisjoint(map(bytes, read_fields(node)[_OUTPUT])):
            nodes.append(node)
            needed.update(_read_by(node))
    pruned = write_fields(graph, {_NODE: nodes[::-1], _GRAPH_OUTPUT: outputs})
    return write_fields(memoryview(content), {GRAPH: [pruned]})


def _read_by(node: memoryview) -> Iterator[bytes]:
    """Yield the names that a node reads, in its subgraphs too."""
    fields = read_fields(node)
    yield from map(bytes, fields[_INPUT])
    for attribute in fields[_ATTRIBUTE]:
        for subgraph in read_fields(attribute)[_SUBGRAPH]:
            for inner in read_fields(subgraph)[_NODE]:
                yield from _read_by(inner)
