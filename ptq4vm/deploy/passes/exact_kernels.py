"""In-place passes that keep a graph's values, but avoid faults of integer kernels."""

import numpy as np
import onnx

from ptq4vm.deploy.passes.simplify import Links, nodes_of, store
from ptq4vm.matting.runtimes.integer_faults import IntegerFaults


def store_activations_unsigned(model: onnx.ModelProto) -> None:
    """Replace int8 activations by uint8, with codes and zero points that are 128 higher.

    OpenVINO's integer kernels get int8 activations wrong after a Concat (seen in 2026.5).
    """
    constants = Links(model).constants
    zero_points = {}  # by the name of the codes
    for node in nodes_of(model, "QuantizeLinear"):
        signed = constants.get(node.input[2])
        if signed is not None and signed.dtype == np.int8:
            unsigned = (signed.astype(np.int16) + 128).astype(np.uint8)
            node.input[2] = store(model, f"{node.output[0]}_zero_point", unsigned)
            zero_points[node.output[0]] = node.input[2]
    for node in nodes_of(model, "DequantizeLinear"):
        if node.input[0] in zero_points:
            node.input[2] = zero_points[node.input[0]]
    for value in model.graph.value_info:
        if value.name in zero_points:
            value.type.tensor_type.elem_type = onnx.TensorProto.UINT8


def store_saturating_weights_as_floats(model: onnx.ModelProto) -> None:
    """Dequantize the weights whose sums may saturate, so that their layers run in float."""
    saturating = IntegerFaults(model.SerializeToString()).saturating_weights()
    constants = Links(model).constants
    for node in nodes_of(model, "DequantizeLinear"):
        if node.input[0] in saturating:
            codes, scale = constants[node.input[0]], constants[node.input[1]]
            if codes.ndim > 2:  # matrices have their output channels last
                scale = scale.reshape(-1, *[1] * (codes.ndim - 1))
            store(model, node.output[0], codes * scale)
            model.graph.node.remove(node)
