"""Integer division that every runtime rounds alike."""

import onnx

from ptq4vm.deploy.passes.simplify import fill_template, infer_types, nodes_of, replace_nodes

_DIVISION = """
    remainder = Mod <fmod = 1> (dividend, divisor)
    multiple = Sub (dividend, remainder)
    quotient = Div (multiple, divisor)
"""


def divide_without_remainders(model: onnx.ModelProto) -> None:
    """Subtract the remainder before each division of integers, in place.

    On Arm, OpenVINO rounds a quotient to nearest if it has fused the division with the operation
    before it (seen in 2026.5). Half of an odd size is then a pixel too large.
    """
    types = infer_types(model)
    replacements = {}
    for node in nodes_of(model, "Div"):
        (dividend, divisor), (quotient,) = node.input, node.output
        if types.get(quotient) == onnx.TensorProto.INT64:
            names = {"dividend": dividend, "divisor": divisor, "quotient": quotient}
            replacements[quotient] = fill_template(model, _DIVISION, quotient, names)
    replace_nodes(model, replacements)
