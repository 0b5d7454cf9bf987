"""What TensorRT can't parse. Its files are checked in ONNX Runtime, which parses more."""

import onnx

from ptq4vm.errors import PTQ4VMError
from ptq4vm.graph import quantized_layers
from ptq4vm.models.base import MattingModel
from ptq4vm.settings.targets import target_options

MISSING_OPERATORS = frozenset({
    "AffineGrid", "Bernoulli", "BitShift", "BitwiseAnd", "BitwiseNot", "BitwiseOr", "BitwiseXor",
    "CenterCropPad", "Col2Im", "Compress", "ConcatFromSequence", "DFT", "DeformConv", "Det",
    "MaxRoiPool", "MaxUnpool", "Multinomial", "SequenceAt", "SequenceConstruct", "SequenceEmpty",
    "SequenceErase", "SequenceInsert", "SequenceLength", "SplitToSequence", "Unique",
})  # fmt: skip
"""Operators that PyTorch's exporters write, and that TensorRT for RTX 1.7 doesn't support."""


def require_operators(model: onnx.ModelProto) -> None:
    """Raise a PTQ4VMError if a graph has an operator that TensorRT lacks."""
    missing = MISSING_OPERATORS & {node.op_type for node in model.graph.node}
    if missing:
        raise PTQ4VMError(
            f"TensorRT can't parse {', '.join(sorted(missing))}. Replace that operation in the "
            "network, or choose another target."
        )


def require_symmetric_grids(network: MattingModel) -> None:
    """Raise a PTQ4VMError if an activation has a zero point, which ``simulate`` doesn't remove."""
    for name, layer in quantized_layers(network).items():
        for quantizer in layer.activation_quantizers:
            if quantizer.spec.grid != "symmetric":
                raise PTQ4VMError(
                    f"TensorRT can't parse the zero point of {name}. Calibrate again with "
                    f"{target_options('tensorrt')}."
                )
