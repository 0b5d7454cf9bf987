"""Export for LiteRT: the ONNX graph of one frame size, translated operator by operator.

Codes, scales and zero points are copied. Operators are chosen to suit XNNPACK, LiteRT's GPU and
Qualcomm's NPU. LiteRT's converters aren't used: litert-torch installs JAX and Transformers,
and onnx2tf turns integer layers into float layers.
"""

import json
from collections.abc import Callable, Sequence
from dataclasses import replace
from fractions import Fraction
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import onnx

from ptq4vm.deploy.layers.qdq import LOWEST_XNNPACK_CODE
from ptq4vm.deploy.litert.flatbuffer import Grid, TFLiteGraph
from ptq4vm.deploy.litert.layout import (
    Unsupported,
    View,
    has_onnx_order,
    number_places,
    store,
    store_channels_last,
    stored_axis,
    stored_shape,
    view_of,
)
from ptq4vm.deploy.litert.static_graph import Node, StaticGraph
from ptq4vm.deploy.onnx.export import export_onnx
from ptq4vm.deploy.onnx.saving import stored_description
from ptq4vm.errors import PTQ4VMError
from ptq4vm.matting.runtimes.checksums import BLANK_CHECKSUM, with_checksum
from ptq4vm.matting.runtimes.description import METADATA
from ptq4vm.matting.runtimes.sessions import require_runtime
from ptq4vm.models.base import MattingModel
from ptq4vm.settings.export import ExportOptions
from ptq4vm.utils.files import atomic_write

_PIXELS = dict.fromkeys(("src", "fgr", "pha"), Grid(1 / 255, 0, "uint8"))
"""Grids of the frame and the mattes. States are floats."""
_ACTIVATIONS = {"Relu": "RELU", "Sigmoid": "LOGISTIC", "Tanh": "TANH", "HardSwish": "HARD_SWISH"}
_REDUCTIONS = {
    "GlobalAveragePool": "MEAN",
    "ReduceMean": "MEAN",
    "ReduceMax": "REDUCE_MAX",
    "ReduceSum": "SUM",
}
_RESHAPES = ("Reshape", "Flatten", "Squeeze", "Unsqueeze")
_ON_PICTURES = ("AveragePool", "Conv", "ConvTranspose", "MaxPool", "Resize")
_MOST_JOINED = 5
"""Maximum number of inputs of a concatenation in XNNPACK."""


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
    try:
        for node in source.nodes:
            translator.translate(node)
        outputs = {value.name: translator.add_output(value.name) for value in model.graph.output}
    except Unsupported as error:
        raise _refusal(network, f"{node.kind} {error}") from error

    description = stored_description(model)
    description |= {"layers": translator.layers, "checksum": BLANK_CHECKSUM}
    description["layout"]["frame_bits"] = 8
    content = translator.graph.serialize(inputs, outputs, {METADATA: json.dumps(description)})
    with atomic_write(Path(path)) as temporary:
        temporary.write_bytes(with_checksum(content))
    return Path(path)


def _refusal(network: MattingModel, operators: str) -> PTQ4VMError:
    return PTQ4VMError(
        f"{network.name} can't be exported for LiteRT, because ptq4vm can't write {operators}. "
        "Change the network, or choose the target executorch or onnxruntime."
    )


class _Translator:
    """Translation of ONNX nodes. A tensor stays on its grid until a reader needs floats."""

    def __init__(self, source: StaticGraph) -> None:
        self.source, self.graph = source, TFLiteGraph()
        self.layers = {"int8": 0, "float32": 0}
        self._tensors: dict[str, int] = {}
        self._views: dict[str, View] = {}
        self._rectified: set[int] = set()
        self.writers: dict[str, Callable[[Node], int | View]] = {
            **dict.fromkeys(_ACTIVATIONS, self._activation),
            **dict.fromkeys(("Add", "Sub", "Mul", "Div"), self._arithmetic),
            **dict.fromkeys(("Identity", "DequantizeLinear"), self._same),
            **dict.fromkeys(_RESHAPES, self._reshape),
            **dict.fromkeys(("Gemm", "MatMul"), self._linear),
            **dict.fromkeys(("LeakyRelu", "PRelu"), self._prelu),
            **dict.fromkeys(_REDUCTIONS, self._reduce),
            **dict.fromkeys(("AveragePool", "MaxPool"), self._pool),
            "Cast": self._cast,
            "Clip": self._clip,
            "Concat": self._concat,
            "Conv": self._convolution,
            "ConvTranspose": self._transposed_convolution,
            "Expand": self._expand,
            "Gather": self._gather,
            "HardSigmoid": self._hard_sigmoid,
            "Pad": self._pad,
            "QuantizeLinear": self._quantize,
            "Resize": self._resize,
            "Slice": self._slice,
            "Softmax": self._softmax,
            "Split": self._split,
            "Transpose": self._transpose,
        }

    def add_input(self, name: str) -> int:
        self._tensors[name] = self.graph.variable(self._shape(name), _PIXELS.get(name))
        return self._tensors[name]

    def add_output(self, name: str) -> int:
        return self.graph.convert(self._stored(name), _PIXELS.get(name))

    def translate(self, node: Node) -> None:
        if node.outputs[0] in self._tensors:  # a ReLU that the operator before has applied
            return
        shape = self.source.shape(node.outputs[0])
        # The refiner resizes channels as a batch. Here they stay channels.
        if node.kind not in (*_RESHAPES, "Transpose", "Resize"):
            for name in {*node.inputs, *node.outputs} - {""} - self.source.constants.keys():
                sides = self.source.shape(name)
                if len(sides) > 4 or (len(sides) == 4 and sides[0] != 1):
                    raise Unsupported(f"on a tensor of shape {tuple(sides)}")
        if not shape or 0 in shape or (node.kind in _ON_PICTURES and len(shape) != 4):
            raise Unsupported(f"with an output of shape {tuple(shape)}")
        result = self.writers[node.kind](node)
        if isinstance(result, View):
            self._views[node.outputs[0]] = result
        else:
            self._tensors[node.outputs[0]] = result

    def _shape(self, name: str) -> list[int]:
        return stored_shape(self.source.shape(name))

    def _axis(self, node: Node, axis: int) -> int:
        return stored_axis(axis, len(self.source.shape(node.inputs[0])))

    def _stored(self, name: str) -> int:
        if name not in self._tensors:
            self._tensors[name] = store_channels_last(self.graph, self._views[name])
        return self._tensors[name]

    def _view(self, name: str) -> View:
        if name in self._views:
            return self._views[name]
        return view_of(self.graph, self._tensors[name], self.source.shape(name))

    def _with_last(self, name: str, axis: int) -> int:
        """Return a float tensor with the given axis moved to the channel position."""
        tensor, places = self._view(name)
        places = np.array(np.moveaxis(places, axis, -1), ndmin=4)
        return self.graph.convert(store(self.graph, View(tensor, places)), None)

    def _from_last(self, node: Node, tensor: int, axis: int) -> View:
        """Return a node's output, with the channels moved back to the given axis."""
        shape = self.source.shape(node.outputs[0])
        shape.append(shape.pop(axis))
        return View(tensor, np.moveaxis(number_places(shape), -1, axis))

    def _floats(self, name: str) -> int:
        if name not in self.source.constants:
            return self.graph.convert(self._stored(name), None)
        return self._constant(self.source.constants[name])

    def _constant(self, values: Any) -> int:
        return self.graph.constant(np.array(values, np.float32, ndmin=4).transpose(0, 2, 3, 1))

    def _argument(self, node: Node, position: int, default: Any = None) -> Any:
        """Return an input that LiteRT needs as a constant, as a number or a list."""
        if position >= len(node.inputs) or not node.inputs[position]:
            return default
        if node.inputs[position] not in self.source.constants:
            raise Unsupported("with an argument that changes from frame to frame")
        return self.source.constants[node.inputs[position]].tolist()

    def _write(self, node: Node, kind: str, inputs: list[int], **options: Any) -> int:
        return self.graph.operator(kind, inputs, self._shape(node.outputs[0]), **options)

    def _grid(self, quantizer: Node) -> Grid:
        scale, zero_point = (self.source.constants[name] for name in quantizer.inputs[1:])
        # XNNPACK's codes are signed: both code and zero point move by 128.
        offset = 128 if zero_point.dtype == np.uint8 else 0
        return Grid(scale.item(), zero_point.item() - offset)

    def _same(self, node: Node) -> int:
        return self._stored(node.inputs[0])

    def _reshape(self, node: Node) -> View:
        tensor, places = self._view(node.inputs[0])
        return View(tensor, places.reshape(self.source.shape(node.outputs[0])))

    def _transpose(self, node: Node) -> View:
        tensor, places = self._view(node.inputs[0])
        return View(tensor, places.transpose(node.attributes.get("perm")))

    def _expand(self, node: Node) -> int:
        x, shape = self._floats(node.inputs[0]), self._shape(node.outputs[0])
        for axis, side in enumerate(shape):
            if self.graph.shape(x)[axis] < side:
                x = self._join([x] * side, axis)
        return x

    def _cast(self, node: Node) -> int:
        if node.attributes["to"] != onnx.TensorProto.FLOAT:
            raise Unsupported("to another type than float32")
        return self._same(node)

    def _quantize(self, node: Node) -> int:
        return self.graph.convert(self._stored(node.inputs[0]), self._grid(node))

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

    def _prelu(self, node: Node) -> int:
        slopes = self._argument(node, 1, node.attributes.get("alpha", 0.01))
        # LiteRT's GPU needs a slope for each channel.
        slopes = np.array(slopes, np.float32, ndmin=4)[0].transpose(1, 2, 0)
        slopes = slopes * np.ones(self._shape(node.outputs[0])[3], np.float32)
        inputs = [self._floats(node.inputs[0]), self.graph.constant(slopes)]
        return self._write(node, "PRELU", inputs)

    def _softmax(self, node: Node) -> View:
        axis = node.attributes.get("axis", -1)
        x = self._with_last(node.inputs[0], axis)
        y = self.graph.operator("SOFTMAX", [x], self.graph.shape(x), None, "SoftmaxOptions", beta=1)
        return self._from_last(node, y, axis)

    def _join(self, tensors: list[int], axis: int) -> int:
        if len(tensors) == 1:
            return tensors[0]
        if len(tensors) > _MOST_JOINED:
            half = len(tensors) // 2
            first = self._join(tensors[:half], axis)
            is_repeated = tensors[:half] == tensors[half : 2 * half]
            second = first if is_repeated else self._join(tensors[half : 2 * half], axis)
            tensors = [first, second, *tensors[2 * half :]]
        shape = self.graph.shape(tensors[0])
        shape[axis] = sum(self.graph.shape(tensor)[axis] for tensor in tensors)
        grid, options = self.graph.grids.get(tensors[0]), "ConcatenationOptions"
        return self.graph.operator("CONCATENATION", tensors, shape, grid, options, axis=axis)

    def _concat(self, node: Node) -> int | View:
        axis = node.attributes["axis"]
        views = [self._views[name] for name in node.inputs if name in self._views]
        if len(views) == len(node.inputs) and all(map(has_onnx_order, views)):
            # The network has moved its channels last. They stay there, without a transposition.
            parts = self._on_one_grid([store(self.graph, view) for view in views])
            shape = self.source.shape(node.outputs[0])
            return View(self._join(parts, axis % 4), number_places(shape))
        inputs = [self._floats(name) for name in node.inputs]
        if quantizer := self.source.only_reader(node.outputs[0], "QuantizeLinear"):
            # Joining codes moves a quarter of the bytes.
            inputs = [self.graph.convert(tensor, self._grid(quantizer)) for tensor in inputs]
        return self._join(inputs, self._axis(node, axis))

    def _on_one_grid(self, tensors: list[int]) -> list[int]:
        if len({self.graph.grids[tensor] for tensor in tensors}) == 1:
            return tensors
        return [self.graph.convert(tensor, None) for tensor in tensors]

    def _reduce(self, node: Node) -> View:
        rank = len(self.source.shape(node.inputs[0]))
        default = range(2 if node.kind == "GlobalAveragePool" else 0, rank)
        axes = self._argument(node, 1, node.attributes.get("axes", default))
        axes = [self._axis(node, axis) for axis in axes]
        x = self._floats(node.inputs[0])
        shape = [1 if axis in axes else side for axis, side in enumerate(self.graph.shape(x))]
        kind, inputs = _REDUCTIONS[node.kind], [x, self.graph.integers(axes)]
        y = self.graph.operator(kind, inputs, shape, options="ReducerOptions", keepDims=True)
        return view_of(self.graph, y, self.source.shape(node.outputs[0]))

    def _crop(self, tensor: int, begin: list[int], shape: list[int]) -> int:
        if shape == self.graph.shape(tensor):
            return tensor
        inputs = [tensor, self.graph.integers(begin), self.graph.integers(shape)]
        return self.graph.operator("SLICE", inputs, shape, self.graph.grids[tensor])

    def _select(self, tensor: int, axis: int, indices: Sequence[int]) -> int:
        """Select indices along an axis, for example to reorder color channels."""
        parts = []
        for run in np.split(indices, np.flatnonzero(np.diff(indices) != 1) + 1):
            begin, shape = [0] * 4, self.graph.shape(tensor)
            begin[axis], shape[axis] = run[0], len(run)
            parts.append(self._crop(tensor, begin, shape))
        return self._join(parts, axis)

    def _gather(self, node: Node) -> View:
        x, axis = self._floats(node.inputs[0]), self._axis(node, node.attributes.get("axis", 0))
        indices = np.ravel(self._argument(node, 1)) % self.graph.shape(x)[axis]
        y = self._select(x, axis, indices.tolist())
        return view_of(self.graph, y, self.source.shape(node.outputs[0]))

    def _slice(self, node: Node) -> int:
        x = self._floats(node.inputs[0])
        starts, ends = self._argument(node, 1), self._argument(node, 2)
        axes = [self._axis(node, axis) for axis in self._argument(node, 3, range(len(starts)))]
        steps = self._argument(node, 4, [1] * len(starts))
        for start, end, axis, step in zip(starts, ends, axes, steps, strict=True):
            indices = range(self.graph.shape(x)[axis])[start:end:step]
            if step != 1 and axis != 3 and len(indices) > _MOST_JOINED:
                raise Unsupported("with a step")
            x = self._select(x, axis, indices)
        return x

    def _split(self, node: Node) -> int:
        x, begin = self._floats(node.inputs[0]), [0] * 4
        axis = self._axis(node, node.attributes["axis"])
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
            raise Unsupported("other than with zeros around a picture")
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
                raise Unsupported("with this padding")
            x, padding = self._add_zeros(x, *pads), self.graph.schema.Padding.VALID
        return x, {"padding": padding, "strideH": int(strides[0]), "strideW": int(strides[1])}

    def _pool(self, node: Node) -> int:
        if set(node.attributes.get("dilations", [1])) != {1}:
            raise Unsupported("with dilation")
        kind, x = "MAX_POOL_2D", self._stored(node.inputs[0])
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
        aligns = coordinates == b"align_corners"
        if not is_linear or not (aligns or coordinates in (b"half_pixel", b"pytorch_half_pixel")):
            raise Unsupported("other than bilinear")
        x, shape = self._floats(node.inputs[0]), self._shape(node.outputs[0])
        size = shape[1:3]
        if not aligns and (scales := self._argument(node, 2)):
            # LiteRT takes its scale from the two sizes. PyTorch keeps the given one, and rounds
            # the size down. So pad until the scale gives a whole size, and crop the result.
            sides = self.graph.shape(x)[1:3]
            ratios = [Fraction(scale).limit_denominator(max(sides)) for scale in scales[2:]]
            pads = [-side % ratio.denominator for side, ratio in zip(sides, ratios, strict=True)]
            if any(pads) and max(ratios) > 1:
                raise Unsupported("that enlarges to a fraction of a pixel")
            size = [int((sides[axis] + pads[axis]) * ratios[axis]) for axis in (0, 1)]
            x = self._add_zeros(x, 0, 0, *pads)
        inputs = [x, self.graph.integers(size)]
        options: dict[str, Any] = {
            "options": "ResizeBilinearOptions",
            "alignCorners": aligns,
            "halfPixelCenters": not aligns,
        }
        x = self.graph.operator("RESIZE_BILINEAR", inputs, [1, *size, shape[3]], **options)
        return self._crop(x, [0] * 4, shape)

    def _weights(self, node: Node) -> list[Any]:
        """Return the weight of a layer, and its bias if it has one."""
        if not self.source.constants.keys() >= set(node.inputs[1:]):
            raise Unsupported("with weights that change from frame to frame")
        return [self.source.constants[name] for name in node.inputs[1:]]

    def _linear(self, node: Node) -> View:
        """Write a linear layer as a float convolution: in gates, it has a single pixel."""
        weight, *bias = self._weights(node)
        factors = {node.attributes.get(name, 1) for name in ("alpha", "beta")}
        if weight.ndim != 2 or node.attributes.get("transA") or factors != {1}:
            raise Unsupported("other than of a linear layer")
        if not node.attributes.get("transB"):
            weight = weight.T
        biases = np.full(len(weight), bias[0] if bias else 0, np.float32)
        x = self._with_last(node.inputs[0], -1)
        inputs = [x, self.graph.constant(weight[:, None, None]), self.graph.constant(biases)]
        shape = [*self.graph.shape(x)[:3], len(weight)]
        y = self.graph.operator(
            "CONV_2D", inputs, shape, None, "Conv2DOptions", strideH=1, strideW=1
        )
        self.layers["float32"] += 1
        return self._from_last(node, y, -1)

    def _transposed_convolution(self, node: Node) -> int:
        weight, *bias = self._weights(node)
        attributes = node.attributes
        if attributes.get("group", 1) != 1 or set(attributes.get("dilations", [1])) != {1}:
            raise Unsupported("with groups or dilation")
        # LiteRT computes all pixels that the kernel reaches, and the padding is cropped. Zeros
        # in the kernel let it reach the output padding.
        pads = attributes.get("pads", [0] * 4)
        rows, columns = np.subtract(attributes.get("output_padding", 0), pads[2:]).clip(min=0)
        kernel = np.pad(weight.transpose(1, 2, 3, 0), ((0, 0), (0, rows), (0, columns), (0, 0)))
        x, strides = self._floats(node.inputs[0]), attributes.get("strides", [1, 1])
        size = (np.array(self.graph.shape(x)[1:3]) - 1) * strides + kernel.shape[1:3]
        shape = [1, *size, len(kernel)]
        inputs = [self.graph.integers(shape), self.graph.constant(kernel), x]
        inputs += [self.graph.constant(values) for values in bias]
        options = {"options": "TransposeConvOptions", "padding": self.graph.schema.Padding.VALID}
        options |= {"strideH": strides[0], "strideW": strides[1]}
        y = self.graph.operator("TRANSPOSE_CONV", inputs, shape, **options)
        self.layers["float32"] += 1
        return self._crop(y, [0, *pads[:2], 0], self._shape(node.outputs[0]))

    def _convolution(self, node: Node) -> int:
        source, weight, *bias = node.inputs
        float_weight, *_ = self._weights(node)
        relu = self.source.only_reader(node.outputs[0], "Relu")
        result = (relu or node).outputs[0]
        # XNNPACK multiplies integers only between quantized tensors, with a bias of integers.
        quantizer = self.source.only_reader(result, "QuantizeLinear")
        has_integer_bias = bias and bias[0] in self.source.codes
        is_integer = bool(quantizer and has_integer_bias and self.graph.grids[self._stored(source)])
        grid = self._grid(quantizer) if quantizer and is_integer else None
        self.layers["int8" if is_integer else "float32"] += 1

        outputs, inputs, *kernel = self.source.shape(weight)
        dilations = node.attributes.get("dilations", [1, 1])
        x = self._stored(source) if is_integer else self._floats(source)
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
            # LiteRT's GPU computes groups of int8 wrongly (seen in 2.4), so each is a layer.
            count = groups if kind == "CONV_2D" else 1
            arrays = [np.split(a, count) for a in (codes, scales, *self.source.codes[bias[0]])]
            channels = np.arange(self.graph.shape(x)[3]).reshape(count, -1).tolist()
            shape, parts = [*self._shape(result)[:3], outputs // count], []
            for read, codes, scales, bias_codes, bias_scales in zip(channels, *arrays, strict=True):
                stored = self.graph.constant(codes, scales, order.index(0))
                stored_bias = self.graph.constant(bias_codes, bias_scales)
                tensors = [self._select(x, 3, read), stored, stored_bias]
                parts.append(
                    self.graph.operator(kind, tensors, shape, grid, **options, **activation)
                )
            y = self._join(parts, 3)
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
            floats = self.graph.constant(float_weight.transpose(order))
            tensors = [x, floats, self.graph.constant(float_bias)]
            y = self._write(node, kind, tensors, **options, **activation)
        self._tensors[result] = y
        if relu:
            self._rectified.add(y)
        return y

    def _codes(self, weight: str, order: tuple[int, ...]) -> tuple[Any, Any]:
        codes, scales = self.source.codes[weight]
        return codes.transpose(order).clip(min=LOWEST_XNNPACK_CODE), scales
