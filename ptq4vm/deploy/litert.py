"""Export for LiteRT: the ONNX graph of one frame size, translated operator by operator.

Codes, scales and zero points are copied. All operators are ones that XNNPACK, LiteRT's GPU and
Qualcomm's NPU take. LiteRT's converters aren't used: litert-torch installs JAX and Transformers,
and onnx2tf TensorFlow.
"""

import json
from dataclasses import replace
from fractions import Fraction
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import onnx

from ptq4vm.deploy.integer import LOWEST_XNNPACK_CODE
from ptq4vm.deploy.onnx import export_onnx
from ptq4vm.deploy.static_graph import Node, StaticGraph
from ptq4vm.deploy.tflite import Grid, TFLiteGraph
from ptq4vm.errors import PTQ4VMError
from ptq4vm.files import atomic_write
from ptq4vm.matting.description import METADATA
from ptq4vm.matting.runtimes import require_runtime
from ptq4vm.models.base import MattingModel
from ptq4vm.settings.export import ExportOptions

_PIXELS = dict.fromkeys(("src", "fgr", "pha"), Grid(1 / 255, 0, "uint8"))
"""Grids of the frame and the mattes. States are floats."""
_AXES = (0, 3, 1, 2)
"""Where each axis of (B, C, H, W) is in LiteRT's (B, H, W, C)."""
_ACTIVATIONS = {"Relu": "RELU", "Sigmoid": "LOGISTIC", "Tanh": "TANH", "HardSwish": "HARD_SWISH"}


def export_litert(
    network: MattingModel, height: int, width: int, path: Path, options: ExportOptions
) -> Path:
    """Export a float or quantized network as a .tflite file over one frame.

    Inputs and outputs are those of :func:`ptq4vm.deploy.export_onnx`, in the same order, but with
    channels last. Frame and mattes are uint8.

    Raises:
        PTQ4VMError: as for ``export_onnx``; LiteRT isn't installed; or an operator, which the
            message names, can't be written.
    """
    require_runtime("litert")
    with TemporaryDirectory() as folder:
        in_floats = replace(options, frame_bits=32)
        model = onnx.load(export_onnx(network, height, width, Path(folder, "a.onnx"), in_floats))
    source = StaticGraph(model)
    translator = _Translator(source)
    inputs = {value.name: translator.add_input(value.name) for value in model.graph.input}
    if missing := sorted({node.kind for node in source.nodes} - translator.writers.keys()):
        raise _refusal(network, ", ".join(missing))
    for node in source.nodes:
        try:
            translator.translate(node)
        except _Unsupported as error:
            raise _refusal(network, f"{node.kind} {error}") from error
    outputs = {value.name: translator.add_output(value.name) for value in model.graph.output}

    (text,) = (entry.value for entry in model.metadata_props if entry.key == METADATA)
    description = json.loads(text) | {"layers": translator.layers}
    description["layout"]["frame_bits"] = 8
    content = translator.graph.serialize(inputs, outputs, {METADATA: json.dumps(description)})
    with atomic_write(Path(path)) as temporary:
        temporary.write_bytes(content)
    return Path(path)


class _Unsupported(Exception):
    """A form of an operator that can't be written; the text completes the operator's name."""


def _refusal(network: MattingModel, operators: str) -> PTQ4VMError:
    return PTQ4VMError(
        f"{network.name} can't be exported for LiteRT, because ptq4vm can't write {operators}. "
        "Change the network, or choose --target executorch or onnxruntime."
    )


class _Translator:
    """Translation of ONNX nodes. A tensor stays on its grid until a reader needs floats."""

    def __init__(self, source: StaticGraph) -> None:
        self.source, self.graph = source, TFLiteGraph()
        self.layers = {"int8": 0, "float32": 0}
        self._tensors: dict[str, int] = {}
        self._rectified: set[int] = set()
        self.writers = {
            **dict.fromkeys(_ACTIVATIONS, self._activation),
            **dict.fromkeys(("Add", "Sub", "Mul", "Div"), self._arithmetic),
            **dict.fromkeys(("Identity", "DequantizeLinear", "Reshape"), self._same),
            **dict.fromkeys(("GlobalAveragePool", "ReduceMean"), self._mean),
            **dict.fromkeys(("AveragePool", "MaxPool"), self._pool),
            "Cast": self._cast,
            "Clip": self._clip,
            "Concat": self._concat,
            "Conv": self._convolution,
            "HardSigmoid": self._hard_sigmoid,
            "Pad": self._pad,
            "QuantizeLinear": self._quantize,
            "Resize": self._resize,
            "Slice": self._slice,
            "Split": self._split,
        }

    def add_input(self, name: str) -> int:
        self._tensors[name] = self.graph.variable(self._shape(name), _PIXELS.get(name))
        return self._tensors[name]

    def add_output(self, name: str) -> int:
        return self.graph.convert(self._tensors[name], _PIXELS.get(name))

    def translate(self, node: Node) -> None:
        if node.outputs[0] in self._tensors:  # a ReLU that the operator before has applied
            return
        shape = self.source.shape(node.outputs[0])
        # The refiner resizes channels as a batch. Here they stay channels.
        takes_batch = node.kind in ("Reshape", "Resize")
        if len(shape) != 4 or 0 in shape or (shape[0] != 1 and not takes_batch):
            raise _Unsupported(f"with an output of shape {tuple(shape)}")
        self._tensors[node.outputs[0]] = self.writers[node.kind](node)

    def _shape(self, name: str) -> list[int]:
        batch, channels, height, width = self.source.shape(name)
        return [1, height, width, batch * channels]

    def _floats(self, name: str) -> int:
        if name not in self.source.constants:
            return self.graph.convert(self._tensors[name], None)
        return self._constant(self.source.constants[name])

    def _constant(self, values: Any) -> int:
        return self.graph.constant(np.array(values, np.float32, ndmin=4).transpose(0, 2, 3, 1))

    def _argument(self, node: Node, position: int, default: Any = None) -> Any:
        """Return an input that LiteRT needs as a constant, as a number or a list."""
        if position >= len(node.inputs) or not node.inputs[position]:
            return default
        if node.inputs[position] not in self.source.constants:
            raise _Unsupported("with an argument that changes from frame to frame")
        return self.source.constants[node.inputs[position]].tolist()

    def _write(self, node: Node, kind: str, inputs: list[int], **options: Any) -> int:
        return self.graph.operator(kind, inputs, self._shape(node.outputs[0]), **options)

    def _grid(self, quantizer: Node) -> Grid:
        scale, zero_point = (self.source.constants[name] for name in quantizer.inputs[1:])
        # XNNPACK's codes are signed: both code and zero point move by 128.
        offset = 128 if zero_point.dtype == np.uint8 else 0
        return Grid(scale.item(), zero_point.item() - offset)

    def _same(self, node: Node) -> int:
        tensor = self._tensors[node.inputs[0]]
        if self.graph.shape(tensor) != self._shape(node.outputs[0]):
            raise _Unsupported("that changes height or width")
        return tensor

    def _cast(self, node: Node) -> int:
        if node.attributes["to"] != onnx.TensorProto.FLOAT:
            raise _Unsupported("to another type than float32")
        return self._same(node)

    def _quantize(self, node: Node) -> int:
        return self.graph.convert(self._tensors[node.inputs[0]], self._grid(node))

    def _activation(self, node: Node) -> int:
        return self._write(node, _ACTIVATIONS[node.kind], [self._floats(node.inputs[0])])

    def _arithmetic(self, node: Node) -> int:
        if node.kind == "Div" and node.inputs[1] in self.source.constants:
            # LiteRT's GPU pads channels to four with zeros, and 0 / 0 would spoil all that follows.
            factor = self._constant(1 / self.source.constants[node.inputs[1]])
            inputs = [self._floats(node.inputs[0]), factor]
            return self._write(node, "MUL", inputs, options="MulOptions")
        inputs = [self._floats(name) for name in node.inputs]
        return self._write(node, node.kind.upper(), inputs, options=f"{node.kind}Options")

    def _with_number(self, kind: str, tensor: int, number: float, **options: Any) -> int:
        inputs = [tensor, self._constant(number)]
        return self.graph.operator(kind, inputs, self.graph.shape(tensor), **options)

    def _hard_sigmoid(self, node: Node) -> int:
        # PyTorch's is relu6(x + 3) / 6.
        relu6 = self.graph.schema.ActivationFunctionType.RELU6
        x = self._floats(node.inputs[0])
        x = self._with_number("ADD", x, 3, options="AddOptions", fusedActivationFunction=relu6)
        return self._with_number("MUL", x, 1 / 6, options="MulOptions")

    def _clip(self, node: Node) -> int:
        x = self._floats(node.inputs[0])
        low, high = self._argument(node, 1, -np.inf), self._argument(node, 2, np.inf)
        is_matte = node.outputs[0] in _PIXELS and not self.source.is_read(node.outputs[0])
        if is_matte and (low, high) == (0, 1):
            return x  # the conversion to uint8 clips
        return self._with_number("MINIMUM", self._with_number("MAXIMUM", x, low), high)

    def _concat(self, node: Node) -> int:
        inputs = [self._floats(name) for name in node.inputs]
        axis = _AXES[node.attributes["axis"]]
        return self._write(node, "CONCATENATION", inputs, options="ConcatenationOptions", axis=axis)

    def _mean(self, node: Node) -> int:
        spatial = [2, 3] if node.kind == "GlobalAveragePool" else [0, 1, 2, 3]
        axes = self._argument(node, 1, node.attributes.get("axes", spatial))
        inputs = [self._floats(node.inputs[0]), self.graph.integers([_AXES[a] for a in axes])]
        return self._write(node, "MEAN", inputs, options="ReducerOptions", keepDims=True)

    def _crop(self, tensor: int, begin: list[int], shape: list[int]) -> int:
        if shape == self.graph.shape(tensor):
            return tensor
        inputs = [tensor, self.graph.integers(begin), self.graph.integers(shape)]
        return self.graph.operator("SLICE", inputs, shape)

    def _slice(self, node: Node) -> int:
        if set(self._argument(node, 4, [1])) != {1}:
            raise _Unsupported("with a step")
        sides, begin = self.source.shape(node.inputs[0]), [0] * 4
        for start, axis in zip(self._argument(node, 1), self._argument(node, 3, range(4))):  # noqa: B905
            begin[_AXES[axis]] = range(sides[axis])[start:].start
        return self._crop(self._floats(node.inputs[0]), begin, self._shape(node.outputs[0]))

    def _split(self, node: Node) -> int:
        x, axis, begin = self._floats(node.inputs[0]), _AXES[node.attributes["axis"]], [0] * 4
        for name in node.outputs:
            self._tensors[name] = self._crop(x, begin, self._shape(name))
            begin[axis] += self._shape(name)[axis]
        return self._tensors[node.outputs[0]]

    def _add_zeros(self, tensor: int, top: int, left: int, bottom: int, right: int) -> int:
        pads = np.array([[0, 0], [top, bottom], [left, right], [0, 0]])
        if not pads.any():
            return tensor
        inputs, shape = [tensor, self.graph.integers(pads)], self.graph.shape(tensor) + pads.sum(1)
        return self.graph.operator("PAD", inputs, shape.tolist(), self.graph.grids[tensor])

    def _pad(self, node: Node) -> int:
        before, after = np.reshape(self._argument(node, 1), (2, -1)).tolist()
        with_zeros = node.attributes.get("mode", b"constant") == b"constant"
        around_picture = before[:-2] == after[:-2] == [0, 0] and min(before + after) >= 0
        if not with_zeros or not around_picture or self._argument(node, 2):
            raise _Unsupported("other than with zeros around a picture")
        return self._add_zeros(self._floats(node.inputs[0]), *before[2:], *after[2:])

    def _window(self, node: Node, x: int, kernel: Any, pads_zeros: bool) -> tuple[int, Any]:
        """Return the input of a convolution or pooling, and the options for stride and padding."""
        pads = node.attributes.get("pads", [0] * 4)
        strides = np.array(node.attributes.get("strides", [1, 1]))
        sides = np.array(self.graph.shape(x)[1:3])
        output_sides = np.array(self._shape(node.outputs[0])[1:3])
        # LiteRT's SAME puts the larger half of the padding below and to the right.
        needed = np.maximum((output_sides - 1) * strides + kernel - sides, 0)
        is_same = all(output_sides == -(-sides // strides)) and all(needed // 2 == pads[:2])
        counts_padding = node.attributes.get("count_include_pad") and any(pads)
        padding = self.graph.schema.Padding.SAME
        if not is_same or counts_padding:
            if needed.any() and not (pads_zeros and all(needed <= np.add(pads[:2], pads[2:]))):
                raise _Unsupported("with this padding")
            x, padding = self._add_zeros(x, *pads), self.graph.schema.Padding.VALID
        return x, {"padding": padding, "strideH": int(strides[0]), "strideW": int(strides[1])}

    def _pool(self, node: Node) -> int:
        if set(node.attributes.get("dilations", [1])) != {1}:
            raise _Unsupported("with dilation")
        kind, x = "MAX_POOL_2D", self._tensors[node.inputs[0]]
        pads_zeros = x in self._rectified  # after a ReLU, zeros never raise a maximum
        if node.kind == "AveragePool":
            kind, x = "AVERAGE_POOL_2D", self._floats(node.inputs[0])
            pads_zeros = bool(node.attributes.get("count_include_pad"))
        height, width = node.attributes["kernel_shape"]
        x, window = self._window(node, x, (height, width), pads_zeros)
        window |= {"filterHeight": height, "filterWidth": width}
        grid = self.graph.grids[x]
        return self._write(node, kind, [x], grid=grid, options="Pool2DOptions", **window)

    def _resize(self, node: Node) -> int:
        coordinates = node.attributes.get("coordinate_transformation_mode", b"half_pixel")
        is_linear = node.attributes.get("mode") == b"linear" and not node.attributes.get(
            "antialias"
        )
        if not is_linear or coordinates not in (b"half_pixel", b"pytorch_half_pixel"):
            raise _Unsupported("other than bilinear with align_corners=False")
        x, shape = self._floats(node.inputs[0]), self._shape(node.outputs[0])
        size = shape[1:3]
        if scales := self._argument(node, 2):
            # LiteRT takes its scale from the two sizes. PyTorch keeps the given one, and rounds
            # the size down. So pad until the scale gives a whole size, and crop the result.
            sides = self.graph.shape(x)[1:3]
            ratios = [Fraction(scale).limit_denominator(max(sides)) for scale in scales[2:]]
            pads = [-side % ratio.denominator for side, ratio in zip(sides, ratios, strict=True)]
            if any(pads) and max(ratios) > 1:
                raise _Unsupported("that enlarges to a fraction of a pixel")
            size = [int((sides[axis] + pads[axis]) * ratios[axis]) for axis in (0, 1)]
            x = self._add_zeros(x, 0, 0, *pads)
        inputs = [x, self.graph.integers(size)]
        options: dict[str, Any] = {"options": "ResizeBilinearOptions", "halfPixelCenters": True}
        x = self.graph.operator("RESIZE_BILINEAR", inputs, [1, *size, shape[3]], **options)
        return self._crop(x, [0] * 4, shape)

    def _convolution(self, node: Node) -> int:
        source, weight, *bias = node.inputs
        if not self.source.constants.keys() >= {weight, *bias}:
            raise _Unsupported("with weights that change from frame to frame")
        relu = self.source.only_reader(node.outputs[0], "Relu")
        result = (relu or node).outputs[0]
        # XNNPACK multiplies integers only between quantized tensors, with a bias of integers.
        quantizer = self.source.only_reader(result, "QuantizeLinear")
        has_integer_bias = bias and bias[0] in self.source.codes
        is_integer = bool(
            quantizer and has_integer_bias and self.graph.grids[self._tensors[source]]
        )
        grid = self._grid(quantizer) if quantizer and is_integer else None
        self.layers["int8" if is_integer else "float32"] += 1

        outputs, inputs, *kernel = self.source.shape(weight)
        dilations = node.attributes.get("dilations", [1, 1])
        x = self._tensors[source] if is_integer else self._floats(source)
        x, options = self._window(node, x, (np.array(kernel) - 1) * dilations + 1, pads_zeros=True)
        options |= {"dilationHFactor": dilations[0], "dilationWFactor": dilations[1]}
        activations = self.graph.schema.ActivationFunctionType
        activation = {"fusedActivationFunction": activations.RELU if relu else activations.NONE}
        groups = node.attributes.get("group", 1)
        if groups > 1 and inputs == 1:
            kind, order = "DEPTHWISE_CONV_2D", (1, 2, 3, 0)
            options |= {"options": "DepthwiseConv2DOptions", "depthMultiplier": outputs // groups}
        else:
            kind, order = "CONV_2D", (0, 2, 3, 1)
            options |= {"options": "Conv2DOptions"}
        zeros = np.zeros(outputs, np.float32)
        float_bias = self.source.constants[bias[0]] if bias else zeros
        if is_integer:
            codes, scales = self._codes(weight, order)
            stored = self.graph.constant(codes, scales, order.index(0))
            tensors = [x, stored, self.graph.constant(*self.source.codes[bias[0]])]
            y = self._write(node, kind, tensors, grid=grid, **options, **activation)
        elif weight in self.source.codes and self.source.shape(result)[2:] == [1, 1]:
            # Gates on pooled features have a third of RVM's weights, so they are stored as codes.
            # Qualcomm's NPU makes floats of codes only by one scale: the others follow the layer.
            codes, scales = self._codes(weight, order)
            stored = self.graph.constant(codes, scales.max(keepdims=True))
            floats = self.graph.operator("DEQUANTIZE", [stored], self.graph.shape(stored))
            y = self._write(node, kind, [x, floats, self.graph.constant(zeros)], **options)
            factors = self._constant((scales / scales.max())[:, None, None])
            y = self._write(node, "MUL", [y, factors], options="MulOptions")
            tensors = [y, self._constant(float_bias[:, None, None])]
            y = self._write(node, "ADD", tensors, options="AddOptions", **activation)
        else:
            floats = self.graph.constant(self.source.constants[weight].transpose(order))
            tensors = [x, floats, self.graph.constant(float_bias)]
            y = self._write(node, kind, tensors, **options, **activation)
        self._tensors[result] = y
        if relu:
            self._rectified.add(y)
        return y

    def _codes(self, weight: str, order: tuple[int, ...]) -> tuple[Any, Any]:
        codes, scales = self.source.codes[weight]
        return codes.transpose(order).clip(min=LOWEST_XNNPACK_CODE), scales
