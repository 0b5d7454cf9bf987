"""Formats for compilers: QONNX with Quant nodes, and AIMET encodings beside a float graph."""

from pathlib import Path
from typing import Any

import numpy as np
import onnx
import torch
from onnx import NodeProto
from onnx.helper import get_node_attr_value, make_node
from torch import Tensor, nn

from ptq4vm.deploy.layers.qdq import IntegerLayer, in_torch_export
from ptq4vm.deploy.onnx.saving import save_graph, stored_description
from ptq4vm.deploy.passes.simplify import Links, drop_unread, set_nodes
from ptq4vm.errors import PTQ4VMError
from ptq4vm.quantizers import LearnedScaleFakeQuantize, QuantizedLayer, QuantSpec, fake_quantize
from ptq4vm.utils.files import write_json
from ptq4vm.utils.overwrite import recorded_write

DOMAIN = "qonnx.custom_op.general"
ROUNDING = "ROUND"
"""Half to even."""

_DEFINITION = """
<domain: "%s", opset_import: ["": %d]>
Quant <signed, narrow, rounding_mode> (x, scale, zero_point, bits) => (y)
{
  one = Constant <value = float {1}> ()
  two = Constant <value = float {2}> ()
  is_signed = Constant <value_int: int = @signed> ()
  sign = Cast <to = 1> (is_signed)
  count = Pow (two, bits)
  half = Div (count, two)
  below = Mul (half, sign)
  least = Neg (below)
  above = Sub (count, below)
  most = Sub (above, one)
  ratio = Div (x, scale)
  shifted = Add (ratio, zero_point)
  raised = Max (shifted, least)
  clipped = Min (raised, most)
  codes = Round (clipped)
  centred = Sub (codes, zero_point)
  y = Mul (centred, scale)
}
"""


class QuantNode(nn.Module):
    """Quantizer as one Quant node; scale and zero point broadcast against the input."""

    scale: Tensor
    zero_point: Tensor
    bits: Tensor

    def __init__(self, spec: QuantSpec, scale: Tensor, zero_point: Tensor) -> None:
        super().__init__()
        self.spec = spec
        self.register_buffer("scale", scale.detach().clone())
        self.register_buffer("zero_point", zero_point.detach().clone())
        self.register_buffer("bits", torch.tensor(float(spec.bits)))

    def forward(self, x: Tensor) -> Tensor:
        """Round x to the grid."""
        inputs = (x, self.scale, self.zero_point, self.bits)
        if not in_torch_export():
            return _Quant.apply(*inputs, self.spec)
        signed = int(self.spec.quant_min < 0)
        attributes: dict[str, Any] = {"signed": signed, "narrow": 0, "rounding_mode": ROUNDING}
        return torch.onnx.ops.symbolic(
            f"{DOMAIN}::Quant", inputs, attributes, dtype=x.dtype, shape=x.shape, version=1
        )


def _activation_node(quantizer: LearnedScaleFakeQuantize) -> QuantNode:
    shape = (1, -1, 1, 1) if quantizer.scale.numel() > 1 else ()
    scale = quantizer.scale.reshape(shape)
    zero_point = quantizer.zero_point.reshape(shape)
    return QuantNode(quantizer.spec, scale, zero_point)


class QuantNodeLayer(IntegerLayer):
    """Calibrated :class:`QuantizedLayer` as a float layer with Quant nodes.

    Its weight and bias are float values on their grids.
    """

    weight: Tensor
    grid = staticmethod(_activation_node)

    def __init__(self, layer: QuantizedLayer) -> None:
        super().__init__(layer)
        quantizer = layer.weight_quantizer
        # As the codes: along the outputs, which come last for linear layers.
        shape = (-1, 1, 1, 1) if self.geometry is not None else (1, -1)
        scale = self.weight_scale.reshape(shape)
        self.register_buffer("weight", self.codes * scale)
        self.weight_grid = QuantNode(quantizer.spec, scale, quantizer.zero_point.reshape(shape))
        if self.bias_scale is not None:
            self.bias = self.bias * self.bias_scale

    def multiply(self, x: Tensor) -> Tensor:  # noqa: D102
        return self.product(x, self.weight_grid(self.weight), self.bias)


def define_quant(model: onnx.ModelProto) -> None:
    """Define Quant by standard operators inside the model, so that ONNX Runtime executes it."""
    versions = {entry.domain: entry.version for entry in model.opset_import}
    model.functions.append(onnx.parser.parse_function(_DEFINITION % (DOMAIN, versions[""])))
    if DOMAIN not in versions:
        model.opset_import.add(domain=DOMAIN, version=1)


class _Quant(torch.autograd.Function):
    @staticmethod
    def forward(  # type: ignore[override]
        ctx: Any, x: Tensor, scale: Tensor, zero_point: Tensor, bits: Tensor, spec: QuantSpec
    ) -> Tensor:
        return fake_quantize(x, scale, zero_point, spec.quant_min, spec.quant_max)

    @staticmethod
    def symbolic(g: Any, x: Any, scale: Any, zero_point: Any, bits: Any, spec: QuantSpec) -> Any:
        attributes = {
            "signed_i": int(spec.quant_min < 0),
            "narrow_i": 0,
            "rounding_mode_s": ROUNDING,
        }
        return g.op(f"{DOMAIN}::Quant", x, scale, zero_point, bits, **attributes).setType(x.type())


def encodings_path(path: Path) -> Path:
    """Return the path of the encodings file next to a graph. The two paths must differ."""
    encodings_file = path.with_suffix(".encodings")
    if encodings_file == path:
        raise PTQ4VMError(f"The encodings would overwrite {path}. Name it {path.stem}.onnx.")
    return encodings_file


def split_encodings(part: Path, path: Path, overwrite: bool) -> None:
    """Move the quantization parameters of ``part`` to the encodings file next to ``path``."""
    model = onnx.load(part)
    encodings_file = encodings_path(path)
    encodings = take_encodings(model)
    save_graph(model, part, stored_description(model) | {"encodings": encodings_file.name})
    with recorded_write(encodings_file, overwrite) as temporary:
        write_json(temporary, encodings)


def take_encodings(model: onnx.ModelProto) -> dict[str, Any]:
    """Remove the Quant nodes of a graph in place, and return them as tensor encodings.

    Each activation has one grid, each weight one or one for each output channel. An encoding
    applies to all readers of a tensor. If some readers need it unrounded or on another grid, the
    encoding applies to a copy (Identity).
    """
    links = Links(model)
    outputs = {value.name for value in model.graph.output}
    renamed: dict[str, str] = {}
    activations: dict[str, Any] = {}
    weights: dict[str, Any] = {}
    nodes = []
    for node in model.graph.node:
        node.input[:] = [renamed.get(name, name) for name in node.input]
        if node.domain != DOMAIN:
            nodes.append(node)
            continue
        tensor = node.input[0]
        rounded = node.output[0]
        # The weight of a layer that runs twice has one grid.
        is_weight = tensor in links.constants
        if not is_weight and (links.reads[tensor] > 1 or tensor in activations):
            copy = f"{rounded}_source"
            nodes.append(make_node("Identity", [tensor], [copy], name=copy))
            tensor = copy
        encoding = {"name": tensor, **_encoding(node, links.constants)}
        if is_weight:
            weights[tensor] = encoding
        else:
            activations[tensor] = encoding
        renamed[rounded] = tensor
        if rounded in outputs:
            nodes.append(make_node("Identity", [tensor], [rounded], name=rounded))
    set_nodes(model, nodes)
    drop_unread(model)
    domains = [entry for entry in model.opset_import if entry.domain != DOMAIN]
    del model.opset_import[:], model.functions[:]
    model.opset_import.extend(domains)
    return {
        "version": "1.0.0",
        "activation_encodings": list(activations.values()),
        "param_encodings": list(weights.values()),
    }


def _encoding(node: NodeProto, stored: dict[str, np.ndarray]) -> dict[str, Any]:
    scale, zero_point, bits = (stored[name] for name in node.input[1:])
    signed = bool(get_node_attr_value(node, "signed"))
    lowest = -(2 ** (int(bits) - 1)) if signed else 0
    return {
        "enc_type": "PER_CHANNEL" if scale.size > 1 else "PER_TENSOR",
        "dtype": "INT",
        "bw": int(bits),
        "is_sym": signed,
        "scale": scale.flatten().tolist(),
        "offset": (lowest - zero_point).flatten().astype(int).tolist(),
    }
