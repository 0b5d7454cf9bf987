"""LiteRT's file format: tensors, operators and their options, in LiteRT's own schema."""

from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

_ALIGNMENT = 16
"""Buffer alignment in bytes. It lets LiteRT use stored values without copying them."""
_INT8_VERSIONS = {
    "CONV_2D": 3,
    "DEPTHWISE_CONV_2D": 3,
    "DEQUANTIZE": 2,
    "MAX_POOL_2D": 2,
    "PAD": 2,
    "RESHAPE": 1,
    "SLICE": 2,
    "CONCATENATION": 2,
}
"""First versions of operators that read int8."""


class Grid(NamedTuple):
    """Scale, zero point and type of the codes of a quantized tensor."""

    scale: float
    zero_point: int
    dtype: str = "int8"


class TFLiteGraph:
    """Graph of a .tflite file, which grows operator by operator. Tensors are named by index."""

    def __init__(self) -> None:
        self.schema = import_module("ai_edge_litert.schema_py_generated")
        self.grids: dict[int, Grid | None] = {}
        """Grid of each computed tensor; None for floats."""
        self._tensors: list[Any] = []
        self._operators: list[Any] = []
        self._kinds: list[tuple[int, int]] = []
        """Code and version of each operator that is used."""
        self._buffers: list[Any] = [self._table("Buffer")]  # the first stands for no data
        self._converted: dict[tuple[int, Grid | None], int] = {}

    def shape(self, tensor: int) -> list[int]:
        """Return the shape of a tensor."""
        return list(self._tensors[tensor].shape)

    def variable(self, shape: Sequence[int], grid: Grid | None = None) -> int:
        """Add a tensor that is computed, or an input."""
        tensor = self._tensor(shape, "float32" if grid is None else grid.dtype)
        if grid is not None:
            self._quantize(tensor, [grid.scale], [grid.zero_point])
        self.grids[tensor] = grid
        return tensor

    def constant(self, values: NDArray[Any], scales: Any = None, axis: int = 0) -> int:
        """Add a constant. With ``scales`` along ``axis``, its values are quantized integers."""
        tensor = self._tensor(values.shape, values.dtype.name)
        self._tensors[tensor].buffer = self._buffer(values.tobytes())
        if scales is not None:
            self._quantize(tensor, scales.tolist(), [0] * len(scales), axis)
        return tensor

    def integers(self, values: Any) -> int:
        """Add sizes, axes or paddings."""
        return self.constant(np.asarray(values, np.int32))

    def operator(
        self,
        kind: str,
        inputs: Sequence[int],
        shape: Sequence[int],
        grid: Grid | None = None,
        options: str = "",
        **fields: Any,
    ) -> int:
        """Add an operator and return its output.

        Args:
            kind: its name in the schema, such as ``CONV_2D``.
            inputs: tensors that it reads.
            shape: shape of the output.
            grid: grid of the output; None for floats.
            options: name of its table of options, such as ``Conv2DOptions``.
            fields: values in that table.
        """
        code = getattr(self.schema.BuiltinOperator, kind), self._version(kind, inputs, fields)
        if code not in self._kinds:
            self._kinds.append(code)
        output = self.variable(shape, grid)
        operator = self._table(
            "Operator", opcodeIndex=self._kinds.index(code), inputs=list(inputs), outputs=[output]
        )
        if options:
            operator.builtinOptionsType = getattr(self.schema.BuiltinOptions, options)
            operator.builtinOptions = self._table(options, **fields)
        self._operators.append(operator)
        return output

    def convert(self, tensor: int, grid: Grid | None) -> int:
        """Convert a tensor to a grid, or to float for None. Its readers share one conversion."""
        if self.grids[tensor] == grid:
            return tensor
        if (tensor, grid) not in self._converted:
            # From grid to grid by way of floats, so that it rounds as PyTorch does.
            source = tensor if grid is None else self.convert(tensor, None)
            kind = "DEQUANTIZE" if grid is None else "QUANTIZE"
            self._converted[tensor, grid] = self.operator(kind, [source], self.shape(tensor), grid)
        return self._converted[tensor, grid]

    def serialize(
        self, inputs: Mapping[str, int], outputs: Mapping[str, int], metadata: Mapping[str, str]
    ) -> bytes:
        """Return the content of the file, with inputs and outputs in this order."""
        for name, tensor in {**outputs, **inputs}.items():
            self._tensors[tensor].name = name
        graph = self._table(
            "SubGraph",
            name="main",
            tensors=self._tensors,
            operators=self._operators,
            inputs=list(inputs.values()),
            outputs=list(outputs.values()),
        )
        signature = self._table(
            "SignatureDef",
            signatureKey="serving_default",
            inputs=[self._table("TensorMap", name=n, tensorIndex=i) for n, i in inputs.items()],
            outputs=[self._table("TensorMap", name=n, tensorIndex=i) for n, i in outputs.items()],
        )
        entries = [
            self._table("Metadata", name=name, buffer=self._buffer(text.encode()))
            for name, text in metadata.items()
        ]
        # The older field for the code has one byte.
        codes = [
            self._table(
                "OperatorCode",
                builtinCode=code,
                deprecatedBuiltinCode=min(code, 127),
                version=version,
            )
            for code, version in self._kinds
        ]
        model = self._table(
            "Model",
            version=3,
            operatorCodes=codes,
            subgraphs=[graph],
            buffers=self._buffers,
            signatureDefs=[signature],
            metadata=entries,
        )
        builder = import_module("flatbuffers").Builder()
        builder.Finish(model.Pack(builder), b"TFL3")
        return bytes(builder.Output())

    def _version(self, kind: str, inputs: Sequence[int], fields: Mapping[str, Any]) -> int:
        """Return the lowest operator version that supports the features in use."""
        if kind == "CONV_2D" and self.shape(inputs[0])[3] != self.shape(inputs[1])[3]:  # groups
            return 6
        has_bias = kind == "TRANSPOSE_CONV" and len(inputs) == 4
        if kind == "TRANSPOSE" and len(self.shape(inputs[0])) > 4:
            return 4
        if has_bias or fields.get("halfPixelCenters"):
            return 3
        if self._tensors[inputs[0]].type == self.schema.TensorType.INT8:
            return _INT8_VERSIONS[kind]
        dilation = max(fields.get("dilationHFactor", 1), fields.get("dilationWFactor", 1))
        return 2 if kind == "DEPTHWISE_CONV_2D" and dilation > 1 else 1

    def _table(self, kind: str, /, **fields: Any) -> Any:
        return getattr(self.schema, f"{kind}T")(**fields)

    def _tensor(self, shape: Sequence[int], dtype: str) -> int:
        index = len(self._tensors)
        element = getattr(self.schema.TensorType, dtype.upper())
        sides = [int(side) for side in shape]
        self._tensors.append(self._table("Tensor", name=f"t{index}", shape=sides, type=element))
        return index

    def _buffer(self, content: bytes) -> int:
        table = self._table("Buffer", data=np.frombuffer(content, np.uint8))
        self._buffers.append(_AlignedBuffer(table))
        return len(self._buffers) - 1

    def _quantize(self, tensor: int, scales: list[float], zeros: list[int], axis: int = 0) -> None:
        self._tensors[tensor].quantization = self._table(
            "QuantizationParameters", scale=scales, zeroPoint=zeros, quantizedDimension=axis
        )


class _AlignedBuffer(NamedTuple):
    """Buffer table with the alignment that the schema requires but its Python classes omit."""

    table: Any

    def Pack(self, builder: Any) -> int:
        builder.Prep(_ALIGNMENT, len(self.table.data))
        return int(self.table.Pack(builder))
