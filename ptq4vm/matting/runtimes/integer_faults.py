"""Find the grids and weights of an ONNX file on which integer kernels compute wrongly.

The graph itself is read, since descriptions don't tell.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from ptq4vm.matting.runtimes.description import GRAPH
from ptq4vm.matting.runtimes.protobuf import as_numbers, as_text, read_fields

# Numbers in onnx.proto: fields of GraphProto, NodeProto, AttributeProto and TensorProto; a type.
_NODE, _INITIALIZER = 1, 5
_INPUT, _OUTPUT, _OPERATOR, _ATTRIBUTE = 1, 2, 4, 5
_KEY, _INTEGER = 1, 3
_DIMS, _TYPE, _NAME, _RAW_DATA = 1, 2, 8, 9
_INT8 = 3


def pairs_may_saturate(codes: NDArray[Any]) -> bool:
    """Return whether 16-bit sums may saturate; see :mod:`ptq4vm.quantizers.saturation`.

    Args:
        codes: weight codes of a layer that isn't depthwise, (out channels, in channels, ...).
    """
    by_position = codes.reshape(*codes.shape[:2], -1).swapaxes(1, 2).astype(np.int16)
    flat = by_position.reshape(len(codes), -1)
    for inputs in (by_position, flat):  # as OpenVINO and as ONNX Runtime pair them
        sums = inputs[..., :-1:2] + inputs[..., 1::2]
        if np.any(255 * np.abs(sums, dtype=np.int32) >= 2**15):
            return True
    return False


class IntegerFaults:
    """Faults of integer kernels that the graph of an ONNX file would trigger."""

    def __init__(self, content: bytes) -> None:
        graph = read_fields(read_fields(memoryview(content))[GRAPH][0])
        self._nodes = [read_fields(node) for node in graph[_NODE]]
        tensors = [read_fields(tensor) for tensor in graph[_INITIALIZER]]
        self._int8_tensors = {
            as_text(tensor[_NAME]): tensor
            for tensor in tensors
            if as_numbers(tensor[_TYPE]) == [_INT8]
        }

    def has_signed_activations(self) -> bool:
        """Return whether activations are int8, which OpenVINO 2026.5 gets wrong after a Concat."""
        zero_points = {as_text(node[_INPUT][2:]) for node in self._nodes_of("QuantizeLinear")}
        zero_points.discard("state_zero_point")  # no layer reads these codes
        return not zero_points.isdisjoint(self._int8_tensors)

    def saturating_weights(self) -> list[str]:
        """Return the names of the weights whose sums may saturate on x86 CPUs without VNNI."""
        groups = self._convolution_groups()
        names = []
        for name, tensor in self._int8_tensors.items():
            shape = as_numbers(tensor[_DIMS])
            if len(shape) < 2 or not tensor[_RAW_DATA]:
                continue
            codes = np.frombuffer(tensor[_RAW_DATA][0], np.int8).reshape(shape)
            if codes.ndim == 2:  # matrices are stored (in, out)
                codes = codes.T
            is_depthwise = codes.shape[1] == 1 and groups.get(name, 1) == len(codes) > 1
            if not is_depthwise and pairs_may_saturate(codes):
                names.append(name)
        return names

    def _convolution_groups(self) -> dict[str, int]:
        """Return the number of groups of each convolution, by the name of its weight codes."""
        codes_of = {
            as_text(node[_OUTPUT]): as_text(node[_INPUT])
            for node in self._nodes_of("DequantizeLinear")
        }
        groups = {}
        for node in self._nodes_of("Conv"):
            weight = as_text(node[_INPUT][1:])
            for attribute in map(read_fields, node[_ATTRIBUTE]):
                if weight in codes_of and as_text(attribute[_KEY]) == "group":
                    (groups[codes_of[weight]],) = as_numbers(attribute[_INTEGER])
        return groups

    def _nodes_of(self, operator: str) -> list[dict[int, list[memoryview]]]:
        return [node for node in self._nodes if as_text(node[_OPERATOR]) == operator]
